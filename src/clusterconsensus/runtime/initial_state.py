"""The state from which a member begins while it has no snapshot (S9).

A log must not be replayed onto whatever object the application has passed: a state on disk would
get its changes twice, and a changed class would start from other values. So the founder's state
becomes part of the cluster's history. A small one travels in the first entry, and a large one is
the snapshot of sequence 1, which replaces that entry.

The first entry of an earlier release's cluster may have no state. Every new directory therefore
also saves its own, in ``initial.snap``. A large state waits there until a cluster is created.

A small initial state is not installed into an object that equals it already, because many an
``install`` cannot read the snapshot of an empty state.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from io import BytesIO
from itertools import chain
from typing import BinaryIO

import msgspec

from clusterconsensus.consensus.events import Bootstrap
from clusterconsensus.consensus.founding import first_entry
from clusterconsensus.consensus.log import decode_configuration
from clusterconsensus.consensus.types import Incarnation, Position, SnapshotId
from clusterconsensus.errors import (
    DamagedError,
    DiskFullError,
    InvalidChangeError,
    ReplayError,
    SnapshotError,
    state_failure,
)
from clusterconsensus.runtime.replicated_data import ReplicatedData, checked_chunks, joined_if_small
from clusterconsensus.runtime.worker import Worker, call
from clusterconsensus.settings import Settings
from clusterconsensus.state import Readable
from clusterconsensus.storage.journal_scan import ScanResult
from clusterconsensus.storage.snapshot_format import CHUNK_BYTES, SnapshotHead
from clusterconsensus.storage.snapshot_store import SnapshotStore
from clusterconsensus.util.chunks import close_chunks
from clusterconsensus.util.printable import LONGEST_ERROR, printable

logger = logging.getLogger("clusterconsensus.runtime")

MAX_ENTRY_BYTES = 256 * 1024
"""The largest state in the first entry, which members keep in memory and install in the loop."""

type AbortCheck = Callable[[], None]
"""Is called in the worker before each chunk, and raises to abort the work."""


class InitialState:
    """The initial state of one member.

    Arguments:
        name: The member's incarnation.
        worker: Consumes the state's chunks, and installs it.
        reopen: For a ``DiskState``, opens it again on an empty directory. Blocks.
    """

    def __init__(
        self,
        name: Incarnation,
        data: ReplicatedData,
        store: SnapshotStore,
        worker: Worker,
        settings: Settings,
        reopen: Callable[[], None] | None = None,
    ) -> None:
        self._reopen = reopen
        self._name = name
        self._data = data
        self._store = store
        self._worker = worker
        self._max_inline_bytes = min(MAX_ENTRY_BYTES, settings.max_change_bytes)
        self._max_bytes = settings.max_snapshot_bytes
        self._has_warned = False
        self._is_large = False
        """Whether the state is too large for the log's first entry, and so is kept in a file."""

    # -- at startup

    async def open(self, log: ScanResult) -> None:
        """Prepare the state for a replay from the first entry: save it, or install the saved one.

        A new directory saves the state that the application has passed. A directory of an earlier
        release has nothing saved, and leaves the state as it is.

        Raises:
            ReplayError: the saved state is corrupt, or the state machine refuses it.
            StateFailedError: the state raised it.
        """
        data = self._data
        if data.is_built_in:
            return  # the library's own states are constructed empty
        configurations = [decode_configuration(entry.payload) for entry in log.configurations]
        try:
            if configurations and (initial := configurations[0].initial) is not None:
                # The log's first entry carries the cluster's initial state.
                await self._note_content()
                await call(self._worker, partial(data.install_initial, initial))
            elif not (log.last_seq or log.recovering):  # a new directory
                await self._save_new()
            elif self._store.has_initial:  # an earlier start has saved the state
                await self._note_content()
                await call(self._worker, self._install_saved)
            elif self._is_just_restored(log) and not data.is_encoded_in_steps:
                # The command ``restore`` or ``recover`` has made this directory, without a saved
                # state. Nothing is applied yet, so it can be saved as in a new directory. This is
                # skipped for a ``Machine`` without a ``snapshot`` method of its own.
                await self._save_new()
        except ReplayError as error:
            data.abandon_install(seq=0, error=error)  # marks the state as undefined
            raise

    async def prepare_for(self, snapshot: SnapshotId) -> None:
        """Prepare a start from a snapshot, which is the initial state if it holds no change."""
        head = await call(self._worker, partial(self._store.head, snapshot))
        if not head.version:
            await self._note_content()

    async def _note_content(self) -> None:
        """Note what the application's object holds, if it is small and has its own ``install``."""
        data = self._data
        if data.is_built_in or data.is_encoded_in_steps:
            return
        with contextlib.suppress(SnapshotError):  # an unknown content is replaced
            state = data.capture().state
            data.initial = await call(
                self._worker, partial(joined_if_small, state, MAX_ENTRY_BYTES)
            )

    def _is_just_restored(self, log: ScanResult) -> bool:
        """Return whether the log is still as the command ``restore`` or ``recover`` has left it.

        Those commands end the log with a configuration in which this member is alone. That must
        still be the last entry, and the only such configuration.
        """
        sole_member_seqs = [
            entry.seq
            for entry in log.configurations
            if decode_configuration(entry.payload).everyone == (self._name,)
        ]
        is_last_and_only = sole_member_seqs == [log.last_seq]
        # A promise to another member's ballot would show that a master has been in contact since.
        return is_last_and_only and log.promised.owner == self._name

    def _install_saved(self) -> None:
        """Replace the state with the saved initial state, or raise ``ReplayError``. Blocks."""
        path = self._store.initial_path
        remedy = f"To replay the log onto the state as it was constructed, delete {path}"
        try:
            content = self._data.read_if_similar(self._store.load_initial)
            self._data.install_content(content, "the member's initial state")
        except (DamagedError, SnapshotError, ReplayError) as error:
            raise ReplayError(f"{error}. {remedy}") from error
        self._data.check_atomic(self._data.version, "the member's initial state")

    async def _save_new(self) -> None:
        try:
            await self.capture(lambda: None, is_durable=True)
        except (DiskFullError, InvalidChangeError) as error:  # too large must not prevent a start
            self._warn(error)
        if self._reopen is not None and not self._has_warned:
            await call(self._worker, partial(self._try_install, self._reopen))

    def _try_install(self, reopen: Callable[[], None]) -> None:
        """Report a ``DiskState`` that cannot install its snapshot, before a crash needs that."""
        try:
            self._data.replace_state(self._store.load_initial(), "the snapshot of the new state")
        except ReplayError as error:
            logger.error(
                "%s: %s. Correct %s.install, or the member may fail to rebuild after a crash",
                self._name.partition("@")[0],
                printable(error, LONGEST_ERROR),
                type(self._data.state).__name__,
                exc_info=error.__cause__,
            )
            reopen()  # the failure has left the state undefined

    # -- before a cluster is created

    async def capture(self, raise_if_aborted: AbortCheck, *, is_durable: bool = False) -> None:
        """Take a snapshot of the current state, and keep it as the cluster's initial state.

        A small one is kept in memory, and a large one in a file. If ``State.snapshot`` fails, only
        a warning is logged.

        Arguments:
            is_durable: Whether to write the file for a small state too.

        Raises:
            DiskFullError: the file does not fit.
            InvalidChangeError: the state exceeds ``max_snapshot_bytes``.
            StateFailedError: the state raised it.
        """
        data = self._data
        if data.is_built_in:
            return  # the library's own states are constructed empty
        self._discard_kept_state()
        try:
            while not data.prepare_capture():  # noqa: ASYNC110  # each call does a slice of work
                await asyncio.sleep(0)
            state = data.capture().state

            def keep() -> None:
                chunks = [state] if isinstance(state, bytes) else checked_chunks(state)
                try:
                    self._keep(chunks, raise_if_aborted, is_durable=is_durable)
                finally:
                    close_chunks(state)

            await call(self._worker, keep)
        except SnapshotError as error:
            # A ``StateFailedError`` is fatal, so it is unwrapped instead of being logged.
            if (failure := state_failure(error)) is not None:
                raise failure from failure.__cause__
            self._warn(error)

    async def replace(self, source: BinaryIO, raise_if_aborted: AbortCheck) -> None:
        """Make the rest of a file the initial state, and install it to check that it is valid.

        Raises:
            InvalidChangeError: the file cannot be read or is too large, or the state refuses it.
            SnapshotError, DiskFullError: the member's copy cannot be written.
            StateFailedError: the state raised it.
        """
        data = self._data

        def install() -> None:
            """Keep the file's content, and load it into the state machine. Blocks."""
            self._keep(_chunks_of(source), raise_if_aborted, is_durable=False)
            what = f"the snapshot of {data.initial_bytes} bytes"
            try:
                if data.cells is not None and (cells := data.cells.converted(self._open_kept)):
                    self._discard_kept_state()
                    self._keep(cells, raise_if_aborted, is_durable=False)
                data.replace_state(self._open_kept(), what)
            except ReplayError as error:
                raise InvalidChangeError(
                    f"the state failed to install {what}: {error.__cause__}"
                ) from error.__cause__

        self._discard_kept_state()
        try:
            await call(self._worker, install)
        except Exception:
            self._discard_kept_state()
            raise

    def _open_kept(self) -> Readable:
        """Open what ``_keep`` has put into memory, or into a file."""
        in_memory = self._data.initial
        return BytesIO(in_memory) if isinstance(in_memory, bytes) else self._store.load_initial()

    def _discard_kept_state(self) -> None:
        self._data.initial = None
        self._data.initial_bytes = 0
        self._is_large = False

    def _keep(
        self, chunks: Iterable[bytes], raise_if_aborted: AbortCheck, *, is_durable: bool
    ) -> None:
        """Keep a small state in memory, and write a large one to the initial snapshot. Blocks.

        With ``is_durable``, a small state is written too. ``raise_if_aborted`` is called before
        each chunk.
        """
        size = 0

        def counted() -> Iterator[bytes]:
            """Yield the chunks, adding up their size and enforcing its limit."""
            nonlocal size
            for chunk in chunks:
                raise_if_aborted()
                size += len(chunk)
                if size > self._max_bytes:
                    raise InvalidChangeError(
                        f"the initial state exceeds max_snapshot_bytes ({self._max_bytes})"
                    )
                yield chunk

        # The size is unknown in advance, so buffer the chunks until they prove too large.
        remaining = counted()
        leading_chunks = []
        for chunk in remaining:
            leading_chunks.append(chunk)
            if size > self._max_inline_bytes:
                self._store.write_initial(chain(leading_chunks, remaining))
                self._is_large = True
                break
        else:  # all chunks have fitted
            self._data.initial = b"".join(leading_chunks)
            if is_durable:
                self._store.write_initial(leading_chunks)
        self._data.initial_bytes = size

    def _warn(self, error: Exception) -> None:
        """Log, only once, that the initial state could not be saved."""
        if self._has_warned:
            return
        self._has_warned = True
        logger.warning(
            "%s: failed to save the initial state, so other members may not get the data that it "
            "already holds, and a restart may not reset it: %s",
            self._name.partition("@")[0],
            printable(error, LONGEST_ERROR),
        )

    # -- creating a cluster

    def attach_to(self, event: Bootstrap, cluster: str, cluster_id: str) -> Bootstrap:
        """Return the event that creates the cluster, with the initial state added. Does disk I/O.

        A small state is added as bytes, for the log's first entry. A large one is written as the
        snapshot of sequence 1, which stands in for that entry. So the cluster exists as soon as
        that snapshot is durable.

        Raises:
            SnapshotError, DiskFullError: the snapshot cannot be written.
        """
        data = self._data
        store = self._store
        if not self._is_large:
            # A small state was kept as bytes. There are none if no state was captured.
            initial = data.initial if isinstance(data.initial, bytes) else None
            return msgspec.structs.replace(event, initial=initial)
        # The snapshot replaces the first entry, so its header describes that entry.
        entry = first_entry(self._name, event)
        head = SnapshotHead(
            cluster=cluster,
            cluster_id=cluster_id,
            member_id=self._name.partition("@")[0],
            position=Position(entry.ballot, entry.seq),
            configuration_seq=entry.seq,
            configuration=decode_configuration(entry.payload),
            time=entry.time,
            checksum=0,
            level=0,
            version=0,
        )
        snapshot = store.write(head, (), _chunks_of_saved(store.load_initial()))
        data.initial = snapshot  # notes that the state equals this snapshot, so it is not installed
        store.remove_initial()  # the snapshot now holds what that file did
        return msgspec.structs.replace(event, snapshot=snapshot)


def _chunks_of_saved(reader: Readable) -> Iterator[bytes]:
    return iter(partial(reader.read, CHUNK_BYTES), b"")


def _chunks_of(source: BinaryIO) -> Iterator[bytes]:
    """Yield the rest of an application's file.

    Raises:
        InvalidChangeError: reading failed, or returned something other than bytes.
    """
    while True:
        try:
            chunk: object = source.read(CHUNK_BYTES)
        except Exception as error:
            raise InvalidChangeError(
                f"failed to read the snapshot: {type(error).__name__}: {error}"
            ) from error
        if not isinstance(chunk, bytes):
            raise InvalidChangeError(
                f"reading the snapshot returned {type(chunk).__name__}, not bytes: the file must "
                "be binary and blocking, as from open(path, 'rb')"
            )
        if not chunk:
            return
        yield chunk

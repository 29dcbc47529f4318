"""Lets a checker observe a ``DiskState``, also while its member resumes from a bookmark."""

import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from clusterconsensus.runtime.transactions.committer import stored_bookmark
from clusterconsensus.simulation.checkers.instrumented_state import (
    APPLIED_BYTES,
    ApplyObserver,
    InstrumentedState,
)
from clusterconsensus.simulation.disk_states import SimulatedStateFiles, content_of
from clusterconsensus.state import Codec, Context, DiskState, State, TransactionalState
from clusterconsensus.util.chunks import Chunks

IMAGE_PROBABILITIES = {"apply": 0.02, "install": 0.5, "commit": 0.3}
"""How often the files are copied at each kind of call. The copying limits the simulator's speed."""


class InstrumentedDiskState(InstrumentedState, DiskState):
    """An ``InstrumentedState`` that keeps its number of changes beside the wrapped state's files.

    Arguments:
        files: The machine's directory for the state.
    """

    def __init__(
        self,
        checker: ApplyObserver,
        member: str,
        state: State,
        codec: Codec,
        spend: Callable[[float], None],
        version: int | None,
        files: SimulatedStateFiles,
    ) -> None:
        super().__init__(checker, member, state, codec, spend, version)
        assert isinstance(state, DiskState)
        self._disk_state: DiskState = state
        self._on_content = partial(checker.on_content, member)
        self._files = files
        self._count_file: Path | None = None
        """None unless the state is open."""
        self._chunks: Chunks | None = None

    def open(self, directory: Path) -> None:
        self._files.is_durable = False
        count_file, own = directory / "applied", directory / "own"
        has_resumed = own.exists()
        own.mkdir(exist_ok=True)
        self._disk_state.open(own)
        self._count_file = count_file
        count = self._stored_count(count_file)
        self.applied = count or 0
        if has_resumed and count is not None:
            self._on_content(self.applied, content_of(self.state))

    def _stored_count(self, count_file: Path) -> int | None:
        """Return the number of changes in the files, or None if a member would not use them."""
        return int.from_bytes(count_file.read_bytes(), "big") if count_file.exists() else 0

    def close(self) -> None:
        count_file, self._count_file = self._count_file, None
        if count_file is not None:
            self._disk_state.close()
            count_file.write_bytes(self.applied.to_bytes(APPLIED_BYTES, "big"))

    def snapshot(self) -> bytes | Iterable[bytes]:
        content = super().snapshot()
        if isinstance(content, bytes):
            return content
        self._chunks = Chunks(content, start=False)
        return content

    def state_digest(self) -> bytes:
        return self.applied.to_bytes(APPLIED_BYTES, "big") + content_of(self.state)

    def abandon(self) -> None:
        """Free the resources of a dead process, without an effect on the machine's files."""
        if self._count_file is None:
            return
        self._files.move()
        if self._chunks is not None:
            self._chunks.close()
        with contextlib.suppress(Exception):
            self.close()


class InstrumentedTransactionalState(InstrumentedDiskState, TransactionalState):
    """An ``InstrumentedDiskState`` that also appends its number of changes to each bookmark."""

    @property
    def _database(self) -> TransactionalState:
        assert isinstance(self._disk_state, TransactionalState)
        return self._disk_state

    def _stored_count(self, count_file: Path) -> int | None:
        if count_file.exists():  # the state was closed
            count = super()._stored_count(count_file)
            count_file.unlink()
            return count
        stored = stored_bookmark(self._database)
        if stored is None or stored[:-APPLIED_BYTES].isdigit():  # a mark describes no data
            return None
        return int.from_bytes(stored[-APPLIED_BYTES:], "big")

    def write_bookmark(self, bookmark: bytes) -> None:
        self._database.write_bookmark(bookmark + self.applied.to_bytes(APPLIED_BYTES, "big"))

    def read_bookmark(self) -> bytes | None:
        stored = stored_bookmark(self._database)
        return None if stored is None else stored[:-APPLIED_BYTES]

    def commit(self) -> None:
        self._files.take_image(IMAGE_PROBABILITIES["commit"])
        self._database.commit()

    def apply(self, change: Any, context: Context) -> Any:
        try:
            return super().apply(change, context)
        finally:
            self._files.take_image(IMAGE_PROBABILITIES["apply"])

    def install(self, snapshot: BinaryIO) -> None:
        super().install(snapshot)
        self._files.take_image(IMAGE_PROBABILITIES["install"])

"""Replays the log at startup, and refuses a changed program that would rewrite history.

The check must never lock out a healthy cluster, so:

* Differing results refuse the start only if the program has changed. The program that ran last can
  always start, even if it is not deterministic.
* Results are compared by the rolling checksum (R9), which excludes the text of errors.
* The library's own states are exempt. They replay each entry by its feature level (R8).
* Nothing is recorded until the check has passed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from clusterconsensus.consensus.sessions import CLIENT, AppliedGroup, decode_groups, decode_requests
from clusterconsensus.consensus.types import Entry, EntryKind
from clusterconsensus.errors import DamagedError, ReplayError
from clusterconsensus.machine import Machine
from clusterconsensus.machine.guard import Guard
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.replay import records
from clusterconsensus.runtime.replay.fingerprint import fingerprint, is_application_code
from clusterconsensus.runtime.replay.recorder import DIGEST_OBJECTS, Recorder
from clusterconsensus.runtime.replay.records import Checkpoint, Program
from clusterconsensus.runtime.worker import Worker, call
from clusterconsensus.state import Codec, Context
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.journal import Journal
from clusterconsensus.storage.journal_scan import ScanResult

logger = logging.getLogger("clusterconsensus.runtime")

REPLAY_BYTES = 4 * 1024 * 1024
"""How much of the journal is in memory at a time."""

REMEDY = (
    "No data was changed. Start the version of the program that wrote these entries and take a "
    "snapshot (a clean close takes one) before deploying this version. To accept the difference "
    "instead, start once with the setting verify_replay=False and take a snapshot"
)
UNKNOWN_PREDECESSOR = (
    ". If only the library was upgraded, the call had already failed for its caller, and "
    "verify_replay=False loses nothing"
)


class Replay:
    """The replay of one directory. Must be created while the state is still empty."""

    def __init__(
        self,
        files: Files,
        directory: str,
        journal: Journal,
        reader: Worker,
        applier: Applier,
        codec: Codec,
    ) -> None:
        self._files = files
        self._directory = directory
        self._journal = journal
        self._reader = reader
        self._applier = applier
        self._decode_change: Callable[[bytes], Any] = codec.decode_change
        self._guard: Guard | None = None
        self._program: Program | None = None
        self._checkpoints: list[Checkpoint] = []
        self._is_strict = False
        self.recorder: Recorder | None = None
        self.since_seq = 0
        """This program may be unable to apply entries up to this sequence."""
        state = applier.state
        if isinstance(state, Machine) and type(state).apply is Machine.apply:
            self._guard = Guard(state, self._is_client)
        if self._guard is not None or is_application_code(type(state)):
            description = None if self._guard is None else self._guard.description
            self._program = Program(fingerprint(state), description)
            self.recorder = Recorder(files, directory, reader, applier, self._guard)

    async def run(self, commit: int, scan: ScanResult, *, verify: bool) -> list[Entry]:
        """Apply the entries known to be committed, and return the remaining ones.

        Raises:
            ReplayError: this program cannot reproduce the history.
        """
        program, last_seq = self._program, scan.last_seq
        if program is None:
            return await self._replay(commit, scan)
        previous = await self._load(last_seq)
        if previous is not None and previous == msgspec.structs.replace(
            program, since_seq=previous.since_seq
        ):
            program = previous
        elif previous is not None or self._guard is not None:
            program = msgspec.structs.replace(program, since_seq=self._applier.applied)
            self._is_strict = verify
        self.since_seq = min(program.since_seq, self._applier.applied)
        if self._is_strict:
            # The journal's commit hint lags. An applied entry is committed, and so are all entries
            # before it in a log that holds it (I-3).
            commit = max([commit, *(each.seq for each in self._checkpoints)])
        if self._guard is not None:
            self._guard.previous = None if previous is None else previous.machine
            self._install_guard(self._guard, 0 if verify else last_seq)
        try:
            remaining = await self._replay(commit, scan)
        except ReplayError as error:
            raise ReplayError(
                f"cannot replay the log in {self._directory}: {error}. {REMEDY}"
                + (UNKNOWN_PREDECESSOR if previous is None else "")
            ) from error
        if program is not previous:
            await call(self._reader, lambda: self._save(program))
        return remaining

    def _install_guard(self, guard: Guard, unchecked_seq: int) -> None:
        applier = self._applier

        def apply(change: Any, context: Context) -> Any:
            verify = applier.applied >= unchecked_seq
            return guard.apply(change, context, applier.signatures, verify=verify)

        applier.guarded_apply = apply

    def _is_client(self, number: int) -> bool:
        session = self._applier.sessions.get(number)
        return session is None or session.owner.startswith(CLIENT)

    async def _load(self, last_seq: int) -> Program | None:
        """Load the checkpoints that refer to this log, and return the previous program."""
        files, path = self._files, self._directory
        previous, checkpoints = await call(
            self._reader,
            lambda: (
                records.read(files, f"{path}/{records.PROGRAM}", Program),
                records.read(files, f"{path}/{records.CHECKPOINTS}", list[Checkpoint]),
            ),
        )
        for checkpoint in checkpoints or ():
            if previous is not None and self._applier.applied < checkpoint.seq <= last_seq:
                (entry,) = await self._read(checkpoint.seq, checkpoint.seq)
                if entry.crc == checkpoint.entry_crc:
                    self._checkpoints.append(checkpoint)
        return previous

    def _save(self, program: Program) -> None:
        try:
            records.write(self._files, self._directory, records.PROGRAM, program, sync=True)
        except OSError as error:  # a member must be able to start on a full disk
            logger.warning("%s: failed to record the program version: %s", self._directory, error)

    async def _read(self, first: int, last: int) -> list[Entry]:
        entries = await call(self._reader, lambda: self._journal.read(first, last, REPLAY_BYTES))
        if not entries:
            raise DamagedError(f"{self._directory}: entries {first} to {last} cannot be read back")
        return entries

    async def _replay(self, commit: int, scan: ScanResult) -> list[Entry]:
        snapshot_seq, last_seq = self._applier.applied, scan.last_seq
        for checkpoint in self._checkpoints:
            if self._applier.applied <= checkpoint.seq <= commit:
                await self._apply_up_to(checkpoint.seq)
                self._compare(checkpoint)
        await self._apply_up_to(commit)
        remaining: list[Entry] = []
        while commit + len(remaining) < last_seq:
            remaining += await self._read(commit + len(remaining) + 1, last_seq)
        for entry in remaining:  # these may have been acknowledged, too
            # After a clean close, only another member can have applied them, and the members will
            # compare their checksums (R9).
            self._checked(entry, has_checksum=scan.clean)
        if self._is_strict and self._guard is not None:
            await self._note_earlier_calls(self._guard, scan.base.seq + 1, snapshot_seq)
            self._guard.check_log()
        return remaining

    async def _note_earlier_calls(self, guard: Guard, first: int, last: int) -> None:
        with contextlib.suppress(DamagedError, ReplayError):  # the snapshot covers these entries
            while guard.has_suspects and first <= last:
                for entry in await self._read(first, last):
                    first = entry.seq + 1
                    for _, change in self._changes(entry):
                        guard.note_earlier_call(change)

    async def _apply_up_to(self, seq: int) -> None:
        entries: dict[int, Entry] = {}

        def entry_at(seq: int) -> Entry:
            return self._checked(entries[seq])

        while self._applier.applied < seq:
            entries = {each.seq: each for each in await self._read(self._applier.applied + 1, seq)}
            finished, last = False, max(entries)
            while not finished:
                finished = self._applier.run(entry_at, last)
                await asyncio.sleep(0)

    def _checked(self, entry: Entry, *, has_checksum: bool = False) -> Entry:
        if self._is_strict and self._guard is not None:
            has_checksum |= any(entry.seq <= each.seq for each in self._checkpoints)
            for group, change in self._changes(entry):
                self._guard.check_call(
                    change, group.signatures, group.level, group.session, has_checksum
                )
        return entry

    def _changes(self, entry: Entry) -> Iterator[tuple[AppliedGroup, Any]]:
        for group in decode_groups(entry.payload) if entry.kind == EntryKind.CHANGES else ():
            for request in decode_requests(group.body):
                for data in [request] if isinstance(request, bytes) else request:
                    try:
                        change = self._decode_change(data)
                    except Exception as error:
                        raise ReplayError(
                            f"the codec failed to decode a change: {error}"
                        ) from error
                    yield group, change

    def _compare(self, checkpoint: Checkpoint) -> None:
        differing = [] if self._applier.checksum == checkpoint.checksum else ["the results"]
        if self._guard is not None and checkpoint.digests:
            differing += [
                f"the attribute {key.partition(':')[0]!r}"
                for key, digest in self._guard.digests(DIGEST_OBJECTS).items()
                if checkpoint.digests.get(key, digest) != digest
            ]
        if not differing:
            return
        problem = (
            f"replaying up to sequence {checkpoint.seq} changed {' and '.join(differing)} of "
            f"{type(self._applier.state).__name__}"
        )
        if not self._is_strict:
            logger.error(
                "%s: %s; the state machine is not deterministic, or has changed",
                self._directory,
                problem,
            )
            return
        if self._guard is not None:
            self._guard.check_initial_values()  # a more precise cause
        raise ReplayError(f"{problem}, whose code has changed since the last start")

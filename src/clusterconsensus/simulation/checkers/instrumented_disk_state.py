"""Lets a checker observe a ``DiskState``, also while its member resumes from a bookmark (S8)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from clusterconsensus.simulation.checkers.instrumented_state import (
    APPLIED_BYTES,
    ApplyObserver,
    InstrumentedState,
)
from clusterconsensus.simulation.disk_states import SimulatedStateFiles, content_of
from clusterconsensus.state import Codec, DiskState, State
from clusterconsensus.util.chunks import Chunks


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
        self.applied = int.from_bytes(count_file.read_bytes(), "big") if count_file.exists() else 0
        if has_resumed:
            self._on_content(self.applied, content_of(self.state))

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

"""Lets a checker observe a state machine of any workload.

Each member's state and codec are wrapped in an ``InstrumentedState``. It prefixes each encoded
change with the number of the client's operation, so that changes of any workload can be identified.
It also prefixes each snapshot with the number of changes that it contains, so that any copy can be
compared with a reference state that applied the same changes.

A replicated class is not wrapped. There, the ``InstrumentedState`` is only the codec, and receives
its reports from ``observed_machine``.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from contextvars import ContextVar
from itertools import count
from typing import Any, BinaryIO, Protocol

from clusterconsensus.codec import result_encoder
from clusterconsensus.machine import Machine
from clusterconsensus.simulation.disk_states import content_of
from clusterconsensus.state import (
    Codec,
    Context,
    State,
    chosen_version,
    hooks_of,
    set_hooks,
    versions_of,
)
from clusterconsensus.util.checksum import crc32
from clusterconsensus.util.chunks import Chunks

RAISES = b"raises "
"""The start of the reported result of a change that has raised; the error's name follows."""

HEAD_BYTES = 6
"""The size of a change's prefix: the operation number, and the change's index in the operation."""

APPLIED_BYTES = 8
"""The size of a snapshot's prefix: the number of changes that it contains."""


_operation: ContextVar[tuple[int, Iterator[int]]] = ContextVar("operation")
"""The operation that the current task submits, and the indexes for its changes."""


def digest(content: bytes) -> tuple[int, int]:
    """Return the length and checksum of ``content``."""
    return len(content), crc32(content)


def operation_of(data: bytes) -> int:
    """Return the number of the operation that an encoded change belongs to."""
    return int.from_bytes(data[:4], "big")


def _prefixed(head: bytes, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield ``head`` and then the chunks. Close them too if the snapshot is abandoned."""
    with closing(Chunks(chunks, start=False)) as rest:
        yield head
        yield from rest


class ApplyObserver(Protocol):
    """An observer of the changes, results and snapshots of one state machine."""

    def on_apply(self, member: str, ordinal: int, data: bytes, context: Context) -> None: ...

    def on_result(self, member: str, ordinal: int, result: bytes) -> None: ...

    def on_content(self, member: str, applied: int, content: bytes) -> None: ...


class InstrumentedState:
    """A wrapper around the state and codec of one process that reports to an observer.

    Arguments:
        checker: The observer.
        member: The member's id.
        state, codec: The wrapped state machine and codec.
        spend: Keeps the machine busy for the given number of seconds.
        version: The newest version to report; by default the one that the state declares.
    """

    def __init__(
        self,
        checker: ApplyObserver,
        member: str,
        state: State,
        codec: Codec,
        spend: Callable[[float], None],
        version: int | None = None,
    ) -> None:
        self.__oldest_state_version__ = versions_of(state)[0]
        self.__state_version__ = chosen_version(state, version)
        self._checker = checker
        self._member = member
        self.state = state
        self.replicated = state
        """The source of the member's snapshots: the state, or the cells that stand for it."""
        self.codec = codec
        self._encode_canonical = result_encoder(codec)
        self._spend = spend
        self.apply_seconds = 0.0
        """The virtual time that each ``apply`` takes."""
        self.applied = 0
        """The number of changes that the state contains."""
        self.written_seq = 0
        """For cells, the sequence of their latest record or snapshot."""
        self._data = b""
        self._place = -1
        set_hooks(self, hooks_of(state))

    @property
    def has_cells(self) -> bool:
        """Whether masters run the state's calls before they log them."""
        return self.replicated is not self.state

    def call(self, operation: int) -> None:
        """Attribute the changes that the current task submits to this operation; 0 for none."""
        _operation.set((operation, count()))

    # -- Codec

    def encode_change(self, change: Any) -> bytes:
        data = self.codec.encode_change(change)
        operation, indexes = _operation.get((0, count()))
        # A member encodes a call again when it adds the defaults, so a class's calls have no index.
        index = 0 if isinstance(self.state, Machine) else next(indexes)
        return operation.to_bytes(4, "big") + index.to_bytes(2, "big") + data

    def decode_change(self, data: bytes) -> Any:
        self._data = data
        return self.codec.decode_change(data[HEAD_BYTES:])

    def encode_result(self, result: Any) -> bytes:
        return self._reported(self.codec.encode_result(result))

    def encode_canonical_result(self, result: Any) -> bytes:
        return self._reported(self._encode_canonical(result))

    def _reported(self, data: bytes) -> bytes:
        ordinal = self._place
        self._place = -1
        if ordinal >= 0:
            self.report_result(ordinal, data)
        return data

    def decode_result(self, data: bytes) -> Any:
        return self.codec.decode_result(data)

    # -- reports

    def begin_change(self, data: bytes, context: Context) -> int:
        """Report a change that is about to be applied, and return its index among all changes."""
        if self.apply_seconds:
            self._spend(self.apply_seconds)
        ordinal = self.applied
        self._checker.on_apply(self._member, ordinal, data, context)
        self.applied = ordinal + 1
        return ordinal

    def report_result(self, ordinal: int, result: bytes) -> None:
        """Report the encoded result of a change."""
        self._checker.on_result(self._member, ordinal, result)

    def report_install(self, applied: int) -> None:
        """Report that the state was replaced by one that contains ``applied`` changes."""
        self.applied = applied
        self._place = -1
        self._checker.on_content(self._member, applied, content_of(self.state))

    # -- State

    def apply(self, change: Any, context: Context) -> Any:
        ordinal = self.begin_change(self._data, context)
        self._place = -1
        try:
            result = self.state.apply(change, context)
        except Exception as error:
            name = type(error).__name__.encode("utf-8", "backslashreplace")
            self.report_result(ordinal, RAISES + name)
            raise
        self._place = ordinal
        return result

    def query(self, question: Any) -> Any:
        """Serve an external client's query."""
        return self.state.query(question)  # type: ignore[attr-defined]  # only Queryable states

    def on_cluster_restored(self, floor: int) -> None:
        """Notify the state, if it has this optional method."""
        if (notify := getattr(self.state, "on_cluster_restored", None)) is not None:
            notify(floor)

    def snapshot(self) -> bytes | Iterable[bytes]:
        """Return the state's snapshot, prefixed with the number of changes that it contains."""
        head = self.applied.to_bytes(APPLIED_BYTES, "big")
        snapshot = self.state.snapshot()
        return head + snapshot if isinstance(snapshot, bytes) else _prefixed(head, snapshot)

    def state_digest(self) -> bytes | Iterable[bytes]:
        """Let members compare their states. Equal ones must have equal snapshots here."""
        return self.snapshot()

    def install(self, snapshot: BinaryIO) -> None:
        applied = int.from_bytes(snapshot.read(APPLIED_BYTES), "big")
        self.state.install(snapshot)
        self.report_install(applied)

"""A class as a cluster of one runs it: calls on a fork, and their writes on the applied state."""

from collections.abc import Iterator
from typing import Any, NoReturn

from clusterconsensus.codec import result_encoder
from clusterconsensus.machine import Machine
from clusterconsensus.machine.cells.cell_state import CellState
from clusterconsensus.machine.cells.runner import Execution, Runner
from clusterconsensus.runtime.applier import with_size_limit
from clusterconsensus.runtime.kinds import kind_of
from clusterconsensus.state import Codec, Context, Readable, State


def as_replicated(state: State, codec: Codec) -> State:
    """Return what the checks run for a new state."""
    kind = kind_of(state)
    return ForkedClass(kind.typed(), codec) if kind.runs_calls_once else state


class ForkedClass:
    """The ``State`` that stands for a machine whose calls run once.

    Raises:
        SettingsError: an attribute cannot be stored.
    """

    def __init__(self, machine: Machine, codec: Codec) -> None:
        self.cells = CellState(machine, codec)
        self._encode_result = result_encoder(codec)
        self._fork: Runner | None = None
        self.encoding_error: Exception | None = None
        """Why the result of the latest call could not be encoded."""

    def execute(self, change: bytes, context: Context) -> Execution:
        """Run an encoded call, and apply its writes."""
        self._fork = self._fork or self.cells.fork(self._encode)
        self.encoding_error = None
        execution = self._fork.execute(change, context)
        self.cells.writer([execution.writes], is_bulk=False)()
        return execution

    def _encode(self, result: Any) -> bytes:
        self.encoding_error = None
        try:
            return with_size_limit(self._encode_result, result)
        except Exception as error:
            self.encoding_error = error
            raise

    def apply(self, change: Any, context: Context) -> NoReturn:
        """Fail, because ``execute`` takes its place."""
        raise AssertionError(change)

    def snapshot(self) -> Iterator[bytes]:
        """See ``State``."""
        return self.cells.snapshot()

    def install(self, snapshot: Readable) -> None:
        """See ``State``."""
        self.cells.install(snapshot)
        self._fork = None

"""Decides whether a ``MemoryError`` of ``apply`` is the result of its change (R8).

No member can tell an absurd allocation from a shortage of its own host. So the error becomes a
result only where no master can have acknowledged another one.
"""

from collections.abc import Callable

from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.atomic.runner import UndoneMemoryError
from clusterconsensus.runtime.logger import because

MEMORY_REMEDY = (
    "If no member can apply this change, see docs/operating/runbook.md#a-call-runs-out-of-memory"
)
WAIVER_REMEDY = (
    "If no member can apply this change, start each once with the setting verify_replay=False, "
    "which lets it fail, and take a snapshot"
)


class MemoryErrors:
    """What one applier knows about the entries in which a ``MemoryError`` may be a result."""

    def __init__(self) -> None:
        self.decides: Callable[[int], bool] = lambda seq: False
        """Returns whether this applier is the first to compute the results of an entry."""
        self.recorded_seq = 0
        """The last entry whose results a start will compare with those of the last run."""
        self.waived_seq: int | None = None
        """The last entry whose results the operator has allowed to differ, or None if the state
        cannot continue after a ``MemoryError``."""
        self._uncompared: ReplayError | None = None

    def as_result(self, error: Exception, seq: int, call: str) -> Exception:
        """Return the exception that is the result of a change, which ``call`` describes.

        Raises:
            ReplayError: the call was undone, but only the master's copy can show its result.
            MemoryError: the change may be partly applied, so the member must stop.
        """
        is_undone = isinstance(error, UndoneMemoryError)
        result = error.original if isinstance(error, UndoneMemoryError) else error
        if seq <= (self.waived_seq or 0) or (is_undone and self.decides(seq)):
            return result
        remedy = MEMORY_REMEDY if self.waived_seq is None else WAIVER_REMEDY
        text = f"{because(f'{call} ran out of memory', str(result))}. {remedy}"
        if not is_undone:
            raise MemoryError(text) from error
        if seq > self.recorded_seq:
            raise ReplayError(text) from result
        self._uncompared = self._uncompared or ReplayError(text)
        return result

    def on_compared(self, *, has_same_results: bool) -> None:
        """Raise ``ReplayError`` if a replayed call may have had enough memory in the last run."""
        error = self._uncompared
        self._uncompared = None
        if error is not None and not has_same_results:
            raise error

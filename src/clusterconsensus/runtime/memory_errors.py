"""Decides whether a ``MemoryError`` of ``apply`` is the result of its change.

No member can tell an absurd allocation from a shortage of its own host. So the error becomes a
result only where no master can have acknowledged another one.
"""

from collections import deque
from collections.abc import Callable

from clusterconsensus.consensus.messages import OutOfMemory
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

NOTICES_KEPT = 4096
"""A member that lags by more failed calls than this needs a repair."""


class MemoryErrors:
    """One applier's record of the entries in which a ``MemoryError`` may be a result."""

    def __init__(self) -> None:
        self.decides: Callable[[OutOfMemory], bool] = lambda call: False
        """Returns whether this applier is the first to compute the result of a call."""
        self.begin_wait: Callable[[], None] | None = None
        """Begins to wait for the master's notice. None if no notice can arrive."""
        self.awaited: dict[OutOfMemory, ReplayError] = {}
        """The undone calls that await a notice, each with the error if none arrives. Meanwhile the
        state may be wrong, so it must not be read, and its entry must not end."""
        self._notices: deque[OutOfMemory] = deque(maxlen=NOTICES_KEPT)
        self.recorded_seq = 0
        """The last entry whose results a start will compare with those of the last run."""
        self.waived_seq: int | None = None
        """The last entry whose results the operator has allowed to differ, or None if the state
        cannot continue after a ``MemoryError``."""
        self._uncompared: ReplayError | None = None

    def as_result(self, error: Exception, seq: int, index: int, call: str) -> Exception:
        """Return the exception that is the result of a change, which ``call`` describes.

        Raises:
            ReplayError: the call was undone, but only the master's copy can show its result.
            MemoryError: the change may be partly applied, so the member must stop.
        """
        is_undone = isinstance(error, UndoneMemoryError)
        result = error.original if isinstance(error, UndoneMemoryError) else error
        notice = OutOfMemory(seq, index)
        if seq <= (self.waived_seq or 0):
            return result
        if is_undone and (notice in self._notices or self.decides(notice)):
            return result
        remedy = MEMORY_REMEDY if self.waived_seq is None else WAIVER_REMEDY
        text = f"{because(f'{call} ran out of memory', str(result))}. {remedy}"
        if not is_undone:
            raise MemoryError(text) from error
        if seq <= self.recorded_seq:
            self._uncompared = self._uncompared or ReplayError(text)
        elif self.begin_wait is not None:
            self.begin_wait()
            self.awaited[notice] = ReplayError(text)
        else:
            raise ReplayError(text) from result
        return result

    def confirm(self, notice: OutOfMemory) -> None:
        """Record that a call has failed on its master, before or after this member runs it."""
        if self.awaited.pop(notice, None) is None:
            self._notices.append(notice)

    def on_compared(self, *, has_same_results: bool) -> None:
        """Raise ``ReplayError`` if a replayed call may have had enough memory in the last run."""
        error = self._uncompared
        self._uncompared = None
        if error is not None and not has_same_results:
            raise error

"""Decides whether the previous code still needs a timer or an outbox that the edit removes.

The caller of such a method is the old master, which no operator can hold back. So the method is in
use if it has work on the latest state, or if callers can still give it some.
"""

from collections.abc import Collection

from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import Applied, AppliedCall, Duty, Work
from clusterconsensus.cli.replay.process import Process
from clusterconsensus.cli.replay.report import Difference
from clusterconsensus.cli.replay.stops import Stop


class Removal:
    """Follows the work of one removed duty through a pass.

    Arguments:
        previous: The process of the previous code.
        version: The version that is in force during the deploy.
        removed_methods: The methods that callers must have stopped using.
    """

    def __init__(
        self, duty: Duty, previous: Process, version: int, removed_methods: Collection[str]
    ) -> None:
        self.duty = duty
        self._previous = previous
        self._version = version
        self._removed_methods = removed_methods
        self._items = 0
        self._causes: dict[str, AppliedCall] = {}
        """By method, the last call that has added work."""
        self._quiet_methods: set[str] = set()
        """The methods that have succeeded since then without leaving any work."""
        self._suspects: dict[str, AppliedCall] = {}
        """By method, a call whose effect was hidden, because there was work already."""

    def follow(self, stop: Stop, work: Work | None) -> Difference | None:
        """Note the previous code's work at a stop. At the last one, return a remaining use."""
        items = work.items if work and not work.error else 0
        if stop.is_latest:
            return self._difference(stop.seq, "") if items else self._remaining_use()
        calls = {
            name: call for name, call in stop.calls.items() if name not in self._removed_methods
        }
        own_call = stop.calls.get(self.duty.method)
        has_worked = own_call is not None and own_call.has_found_work  # perhaps between two stops
        if items > self._items or (has_worked and not self._items):
            self._causes |= calls
            self._quiet_methods.difference_update(calls)
            self._keep(calls)
        elif self._items:
            self._suspects |= calls
            self._keep(calls.keys() - self._causes.keys())
        else:
            self._quiet_methods.update(name for name, call in calls.items() if not call.exception)
        self._items = items
        return None

    def _keep(self, methods: Collection[str]) -> None:
        self._previous.ask(messages.Keep(list(methods)), type(None))

    def _remaining_use(self) -> Difference | None:
        """Return a call that would still add work, although the latest state has none.

        A call that has added work is cleared only by two signs that this has been switched off: a
        later call of its method has added none, and it adds none when it is repeated.
        """
        for name, call in (self._suspects | self._causes).items():
            repeated = self._previous.ask(messages.Repeat(kept_method=name), Applied)
            has_raised = any(each.exception for each in repeated.calls)
            is_cleared = name in self._quiet_methods and not has_raised
            if self._has_work() or (name in self._causes and not is_cleared):
                return self._difference(call.seq, call.text)
        return None

    def _has_work(self) -> bool:
        work = self._previous.ask(messages.FindWork(self._version), dict[str, Work])
        return self.duty.method in work and not work[self.duty.method].error

    def _difference(self, seq: int, call: str) -> Difference:
        return Difference(seq, call, self.duty.title, "has work for it", "lacks it")

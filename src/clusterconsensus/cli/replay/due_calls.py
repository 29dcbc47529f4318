"""Calls each timer with the new version in force, at the moment when it becomes due.

The logged calls do not suffice: a new timer has none, and those of a delayed one are not due.
"""

import os

from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import Applied, AppliedCall, Loaded, Work
from clusterconsensus.cli.replay.pair import Pair
from clusterconsensus.cli.replay.process import Process, ask_all
from clusterconsensus.cli.replay.report import Report
from clusterconsensus.machine.methods.backlogs import TRUSTED_CALLS

LATENESS_SECONDS = 0.005
"""A call is made this long after its due time, so that rounding cannot make it early."""

STUCK = "leaves the timer due, with no less work"


class DueCalls:
    """Adds the timers that fail only in the current code to a report.

    Arguments:
        path: A file in which a process keeps its state during the calls.
    """

    def __init__(self, pair: Pair, report: Report, path: str) -> None:
        self._previous, self._current = pair.processes
        self._old, self._new = pair.loaded
        self._report = report
        self._path = path
        self._tried: set[str] = set()

    def try_state(self, seq: int, work: dict[str, Work]) -> None:
        """Call the timers among the current code's work, unless all of them have been tried."""
        due = _due_times(work, self._new)
        if due.keys() <= self._tried:
            return
        calls = self._call(self._current, due, self._new.version)
        first_calls = [each for each in calls if each.method not in self._tried]
        self._tried.update(each.method for each in first_calls)
        failures = [each for each in first_calls if each.exception or each.is_stuck]
        if not failures:
            return
        old_due = _due_times(_work(self._previous, self._old), self._old)
        old_calls = self._call(self._previous, old_due, self._old.version)
        known = {(each.method, each.exception, each.is_stuck) for each in old_calls}
        for call in failures:
            if (call.method, call.exception, call.is_stuck) not in known:
                outcome = call.outcome if call.exception else STUCK
                self._report.add_failing_timer(seq, call.text, outcome)

    def try_latest_state(self, seq: int, path: str) -> None:
        """Do the same on the member's real state, which replaces those of both processes."""
        processes = self._previous, self._current
        if os.path.exists(path) and not any(ask_all(processes, messages.Install(path), str)):
            self.try_state(seq, _work(self._current, self._new))

    def _call(self, process: Process, due: dict[str, float], version: int) -> list[AppliedCall]:
        """Return the calls that have found work, and restore the state."""
        if process.ask(messages.Save(self._path), str):
            return []
        calls: list[AppliedCall] = []
        for name in sorted(due, key=due.__getitem__):  # a timer may rely on an earlier one
            request = messages.CallTimer(name, due[name] + LATENESS_SECONDS, version)
            calls += _call_until_progress(process, request)
        process.ask(messages.Install(self._path), str)
        return [call for call in calls if call.has_found_work]


def _call_until_progress(process: Process, request: messages.CallTimer) -> list[AppliedCall]:
    """Repeat a call that shows no progress for as long as a master would. Return the last one."""
    for _ in range(TRUSTED_CALLS + 1):
        calls = process.ask(request, Applied).calls
        if not any(each.is_stuck for each in calls):
            break
    return calls


def _work(process: Process, loaded: Loaded) -> dict[str, Work]:
    return process.ask(messages.FindWork(loaded.version), dict[str, Work])


def _due_times(work: dict[str, Work], loaded: Loaded) -> dict[str, float]:
    timers = {duty.method for duty in loaded.duties if not duty.outbox}
    return {
        name: found.delay_seconds
        for name, found in work.items()
        if name in timers and not found.error
    }

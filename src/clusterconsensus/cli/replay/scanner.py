"""Finds the first call after which two versions of the code differ.

Results are compared for every call, and states as often as a time budget allows. If they differ
after several calls, a further pass, with new processes, compares more often among those calls.
"""

from collections import Counter
from typing import Protocol

from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import Applied, AppliedCall
from clusterconsensus.cli.replay.pair import Pair
from clusterconsensus.cli.replay.process import MAX_CALLS
from clusterconsensus.cli.replay.report import RESULT, SAVED_STATE, Difference
from clusterconsensus.cli.replay.source import Source
from clusterconsensus.cli.replay.states import Pace, States


class SkipRules(Protocol):
    """Decides which differences do not count. ``Skips`` describes the methods."""

    def skips(
        self, position: int, before: AppliedCall, after: AppliedCall, found: Difference | None
    ) -> bool: ...
    def excuses(self, call: AppliedCall, found: Difference) -> bool: ...
    def after_comparison(self, states: States, *, has_skipped: bool) -> None: ...
    def resume(self, states: States) -> None: ...


class Scanner:
    """The search in one source, over all of its passes."""

    def __init__(self, source: Source, rules: SkipRules) -> None:
        self.previous_fatal: AppliedCall | None = None
        """The call at which a member with the previous code would stop."""
        self.obstacle: Difference | None = None
        """The fault that has kept one of the versions from beginning or continuing the pass."""
        self.uncompared: set[str] = set()
        """See ``States``."""
        self.compared: Counter[str] = Counter()
        """By method, the calls after which the results and the states were equal."""
        self.comparisons = 0
        self._source = source
        self._rules = rules
        self._equal_position = 0
        """The last position at which the states were equal."""
        self._differing_position = source.calls
        """The first position at which a difference is known, or else the end."""
        self._pace = Pace()
        self._pending: Counter[str] = Counter()
        """By method, the calls with equal results since the states were last compared."""

    @property
    def is_narrow(self) -> bool:
        """Whether the known difference follows directly on equal states."""
        return self._differing_position <= self._equal_position + 1

    def begin(self, pair: Pair) -> None:
        """Begin a pass."""
        self.obstacle = None
        pair.states.uncompared = self.uncompared
        self._note_fatal(pair, *pair.installed)

    def compare_start(self, pair: Pair) -> Difference | None:
        """Compare the states before the first call."""
        found = pair.states.difference()
        if found is None:
            return None
        if found[0] == messages.SNAPSHOT:  # perhaps only the format has changed
            self.uncompared.add(messages.SNAPSHOT)
            return None
        self._differing_position = 0
        return Difference(self._source.snapshot_seq, "", *found)

    def skip_equal_calls(self, pair: Pair) -> None:
        """Apply the calls that an earlier pass has found equal."""
        while remaining := self._equal_position - pair.position.calls:
            count = min(remaining, MAX_CALLS)
            pair.advance(count)
            pair.position.move(count)
        self._rules.resume(pair.states)
        self._pending.clear()

    def scan(self, pair: Pair) -> Difference | None:
        """Apply calls until a difference shows, or up to the one that is already known."""
        position = pair.position
        span = self._differing_position - self._equal_position
        while position.calls < self._differing_position:
            count = min(self._pace.count(span), self._differing_position - position.calls)
            last, found = self._advance_to(pair, position.calls + count)
            if found is None and last is None:  # the other logged calls were duplicates
                break
            if found is None and last is not None:
                with self._pace.checking():
                    found = self._compare_after(pair.states, last, count)
            if found is not None:
                self._differing_position = position.calls
                return found
            self._equal_position = position.calls
        return None

    def _advance_to(self, pair: Pair, target: int) -> tuple[AppliedCall | None, Difference | None]:
        """Apply calls until their outcomes differ. Return the last call, and that difference."""
        position = pair.position
        last = None
        while position.calls < target:
            count = min(target - position.calls, MAX_CALLS)
            previous, current = pair.advance(count)
            for before, last in zip(previous.calls, current.calls, strict=False):
                position.move(1)
                found = None
                if before.checksum != last.checksum:
                    found = Difference(last.seq, last.text, RESULT, before.outcome, last.outcome)
                if self._rules.skips(position.calls, before, last, found):
                    continue
                if found:
                    return last, found
                self._pending[last.method] += 1
            if previous.fatal or current.fatal:
                position.move(1)
                self._note_fatal(pair, previous, current)
                return last, self.obstacle
            if len(current.calls) < count:
                break
        return last, None

    def _compare_after(self, states: States, call: AppliedCall, count: int) -> Difference | None:
        """Compare the states after ``count`` calls, of which ``call`` is the last."""
        self.comparisons += 1
        # After several calls, a further pass will name the value.
        finding = states.unsavable() or states.difference(names_value=count == 1)
        found = Difference(call.seq, call.text, *finding) if finding else None
        if found is None:
            self.compared += self._pending
        elif not self._rules.excuses(call, found):
            return found
        has_skipped = found is not None or self._pending.total() < count
        self._rules.after_comparison(states, has_skipped=has_skipped)
        self._pending.clear()
        return None

    def _note_fatal(self, pair: Pair, previous: Applied, current: Applied) -> None:
        self.previous_fatal = previous.fatal
        if fatal := previous.fatal or current.fatal:
            path, otherwise = (RESULT, "applies it") if fatal.text else (SAVED_STATE, "loads")
            seq = fatal.seq if pair.position.calls or fatal.text else self._source.snapshot_seq
            self.obstacle = Difference(seq, fatal.text, path, otherwise, fatal.outcome)

"""Shrinking a failing plan to a smaller one that fails in the same way.

Each action has its own random generator, so a plan can be rerun with fewer actions. The search
first omits kinds of faults, then ever smaller groups of actions (Zeller and Hildebrandt,
*Simplifying and Isolating Failure-Inducing Input*, 2002), and then shortens the run. A candidate is
kept if its violation has the same rule and kind; the details may differ.

Each attempt is a complete run, so their number is limited. The result depends only on the plan,
unless a slow host reaches the time limit first.
"""

import time
from collections.abc import Callable

from clusterconsensus.simulation.faults.plan import Plan
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.runner.options import in_use, shortened
from clusterconsensus.simulation.runner.seeds import Result, Violation

Run = Callable[[Plan], Result]

BUDGET_RUNS = 60
BUDGET_SECONDS = 60.0
"""The default time limit, in real seconds."""

SHORTEST_SECONDS = 0.5
"""The minimum duration of a shrunk plan, in virtual seconds."""


def shrink(
    plan: Plan,
    violation: Violation,
    run: Run = seeds.run,
    *,
    budget_runs: int = BUDGET_RUNS,
    budget_seconds: float = BUDGET_SECONDS,
) -> tuple[Plan, Result]:
    """Make a failing plan smaller.

    Arguments:
        plan: The failing plan.
        violation: The violation to reproduce.
        run: Runs a plan.
        budget_runs: The maximum number of runs.
        budget_seconds: The real time after which no further run is started.

    Returns:
        The smallest failing plan found, and the result of its run. This is the original plan if no
        smaller one fails in the same way.

    Raises:
        ValueError: the original plan does not reproduce the violation.
    """
    search = _Search(plan, violation, run, budget_runs, budget_seconds)
    search.leave_out_kinds()
    search.leave_out_actions()
    search.end_earlier()
    return search.plan, search.result


class _Search:
    def __init__(
        self, plan: Plan, violation: Violation, run: Run, budget_runs: int, budget_seconds: float
    ) -> None:
        self.violation = violation
        self.run = run
        self.runs_left = max(1, budget_runs)
        self.ends = time.monotonic() + budget_seconds
        self.plan = plan
        self.runs_left -= 1
        self.result = run(plan)
        if not self._is_same(self.result):
            raise ValueError(
                f"seed {plan.seed} did not reproduce the violation of {violation.rule} "
                f"({violation.kind}): {self.result.violation or 'the run passed'}"
            )

    def _is_same(self, result: Result) -> bool:
        found = result.violation
        return found is not None and (found.kind, found.rule) == (
            self.violation.kind,
            self.violation.rule,
        )

    def _try(self, plan: Plan) -> bool:
        """Run a smaller plan. If it fails in the same way, keep it and return True."""
        if self.runs_left <= 0 or time.monotonic() >= self.ends:
            return False
        self.runs_left -= 1
        # A fault without actions still affects a run, but the printed command cannot name it.
        plan = in_use(plan)
        result = self.run(plan)
        if not self._is_same(result):
            return False
        self.plan, self.result = plan, result
        return True

    def leave_out_kinds(self) -> None:
        """Try omitting all kinds of faults, then half of them, then each one."""
        numbers = tuple(action.number for action in self.plan.actions)
        if not numbers or self._try(self.plan.only(frozenset())):
            return
        kinds = _kinds(self.plan)
        half = len(kinds) // 2
        for some in (kinds[:half], kinds[half:]):
            if some and len(kinds) > 2 and self._try(self.plan.without(frozenset(some))):
                break
        for kind in _kinds(self.plan):
            if len(_kinds(self.plan)) > 1:
                self._try(self.plan.without(frozenset((kind,))))

    def leave_out_actions(self) -> None:
        """Try omitting halves of the actions, then quarters, down to single actions."""
        size = len(self.plan.actions) // 2
        while size >= 1:
            start = 0
            while start < len(self.plan.actions):
                numbers = [action.number for action in self.plan.actions]
                kept = numbers[:start] + numbers[start + size :]
                if not kept or not self._try(self.plan.only(frozenset(kept))):
                    start += size
            size //= 2

    def end_earlier(self) -> None:
        """Try ending the run soon after the last action, or else bisect its duration."""
        last = max((action.at for action in self.plan.actions), default=0.0)
        for seconds in (1.0, 3.0):
            end = _rounded(last + seconds)
            if end < self.plan.seconds and self._try(shortened(self.plan, end)):
                return
        too_short = last
        while True:
            end = _rounded((self.plan.seconds + too_short) / 2)
            if not SHORTEST_SECONDS <= end < self.plan.seconds * 0.9:
                return
            if not self._try(shortened(self.plan, end)):
                too_short = end


def _kinds(plan: Plan) -> tuple[str, ...]:
    """Return the faults that have actions, in order of first occurrence."""
    return tuple(dict.fromkeys(action.fault for action in plan.actions))


def _rounded(seconds: float) -> float:
    """Round up to hundredths, to keep the replay command short without dropping an action."""
    return int(seconds * 100 + 1) / 100

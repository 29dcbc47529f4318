"""Shrinking a failing plan to a smaller one with the same violation."""

import msgspec
import pytest

from clusterconsensus.simulation.faults.plan import Plan, draw
from clusterconsensus.simulation.runner.options import Options, lost, run_seed
from clusterconsensus.simulation.runner.seeds import Result, Violation
from clusterconsensus.simulation.runner.shrinking import BUDGET_RUNS, shrink
from clusterconsensus.verification.mutants import MUTANTS

BROKEN = Violation("safety", "I-4", "two logs part", 9.0)
OTHER = Violation("safety", "I-1", "two logs part", 9.0)


class Pretended:
    """A cluster that fails if these actions are in the plan and it lasts long enough."""

    def __init__(self, plan: Plan, needed: set[int], seconds: float) -> None:
        self.needed = needed
        self.seconds = seconds
        self.tried: list[Plan] = []
        self.all = {action.number for action in plan.actions}

    def __call__(self, plan: Plan) -> Result:
        self.tried.append(plan)
        numbers = {action.number for action in plan.actions}
        violation = None
        if self.needed <= numbers and plan.seconds >= self.seconds:
            violation = BROKEN
        elif len(numbers) == 1:
            violation = OTHER  # it fails, but in another way
        return msgspec.structs.replace(lost(plan, "", ""), violation=violation)


@pytest.fixture
def plan() -> Plan:
    drawn = msgspec.structs.replace(draw(0), seconds=30.0)
    assert len(drawn.actions) >= 35
    return drawn.only(frozenset(range(1, 36)))


def numbers_of(plan: Plan) -> list[int]:
    return [action.number for action in plan.actions]


def test_shrinking_removes_irrelevant_actions(plan: Plan) -> None:
    pretended = Pretended(plan, {5, 18}, 11.0)
    smaller, result = shrink(plan, BROKEN, pretended)
    assert numbers_of(smaller) == [5, 18]
    assert smaller.faults == tuple(
        name for name in plan.faults if name in {plan.actions[4].fault, plan.actions[17].fault}
    )
    assert 11.0 <= smaller.seconds < plan.seconds
    assert result.violation == BROKEN
    assert len(pretended.tried) <= BUDGET_RUNS


@pytest.mark.essential
@pytest.mark.parametrize("budget_runs", [2, 9, BUDGET_RUNS])
def test_printed_options_give_the_plan_that_has_failed(budget_runs) -> None:
    """The failure needs action 9, and a fault that affects the run even without its action."""

    def run(plan):
        fails = "outside" in plan.faults and 9 in numbers_of(plan)
        return msgspec.structs.replace(lost(plan, "", ""), violation=BROKEN if fails else None)

    smaller, _ = shrink(Options().plan(0), BROKEN, run, budget_runs=budget_runs)
    assert Options(actions=tuple(numbers_of(smaller)), until=smaller.seconds).plan(0) == smaller
    assert run(smaller).violation == BROKEN


def test_shrinking_is_deterministic(plan: Plan) -> None:
    one, other = Pretended(plan, {2, 9, 30}, 0.0), Pretended(plan, {2, 9, 30}, 0.0)
    assert shrink(plan, BROKEN, one)[0] == shrink(plan, BROKEN, other)[0]
    assert one.tried == other.tried


def test_failure_independent_of_faults_shrinks_to_no_actions(plan: Plan) -> None:
    smaller, _ = shrink(plan, BROKEN, Pretended(plan, set(), 0.0))
    assert smaller.actions == ()
    assert smaller.faults == ()
    assert smaller.seconds < 2.0


def test_shrinking_fails_if_plan_shows_different_violation(plan: Plan) -> None:
    with pytest.raises(ValueError, match="did not reproduce the violation of I-1"):
        shrink(plan, OTHER, Pretended(plan, {5}, 0.0))


def test_shrinking_fails_if_plan_passes_on_rerun(plan: Plan) -> None:
    with pytest.raises(ValueError, match="the run passed"):
        shrink(plan, BROKEN, Pretended(plan, {99}, 0.0))


def test_shrinking_respects_run_budget(plan: Plan) -> None:
    pretended = Pretended(plan, {5, 18}, 11.0)
    smaller, _ = shrink(plan, BROKEN, pretended, budget_runs=7)
    assert len(pretended.tried) == 7
    assert {5, 18} <= set(numbers_of(smaller))


def test_zero_time_budget_leaves_plan_unshrunk(plan: Plan) -> None:
    pretended = Pretended(plan, {5}, 0.0)
    smaller, result = shrink(plan, BROKEN, pretended, budget_seconds=0.0)
    assert smaller == plan
    assert len(pretended.tried) == 1
    assert result.violation == BROKEN


@pytest.mark.slow
def test_shrunk_plan_reproduces_injected_bug() -> None:
    """Promises are not persisted, which any re-election exposes."""
    options = Options(
        members=3,
        seconds=5.0,
        faults=("kill-master", "loss", "pause", "delay", "slow-disk", "wall-clock"),
        workload="counter",
        hunks=MUTANTS["promise-only-in-memory"].hunks,
    )
    failed = next(
        result
        for result in (run_seed(seed, options) for seed in range(1, 20))
        if result.violation is not None
    )
    violation = failed.violation
    assert violation is not None
    assert violation.kind == "safety"
    plan = options.plan(failed.seed)
    smaller, result = shrink(
        plan, violation, lambda each: run_seed(failed.seed, options, plan=each)
    )
    assert set(smaller.actions) < set(plan.actions)
    assert result.violation is not None
    assert (result.violation.kind, result.violation.rule) == (violation.kind, violation.rule)
    # What is printed replays exactly this.
    reduced = msgspec.structs.replace(
        options,
        actions=tuple(numbers_of(smaller)),
        until=smaller.seconds if smaller.seconds != plan.seconds else None,
    )
    assert run_seed(failed.seed, reduced).trace == result.trace

"""Complete simulation runs: a seed determines the trace, faults follow the plan, and bugs are
detected.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

import msgspec
import pytest

from clusterconsensus.consensus.recovery import Recovery
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.errors import NotAppliedError
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.simulation.checkers.history import History
from clusterconsensus.simulation.checkers.models import MapModel, MapState
from clusterconsensus.simulation.faults.plan import BY_NAME, FAULTS, STORE_FAULTS, Plan, draw
from clusterconsensus.simulation.report.recording import Recorder
from clusterconsensus.simulation.runner.final_checks import against_model, out_of_order
from clusterconsensus.simulation.runner.seeds import Result, run
from clusterconsensus.simulation.workloads import BUILT_IN, OwnWorkload, built_in
from clusterconsensus.state import Context, Readable
from clusterconsensus.verification.mutants import apply
from tests.support.searches import IS_FULL, how_many

LIKELY = [fault.name for fault in FAULTS if fault.likely]


def sound(plan: Plan) -> Result:
    result = run(plan)
    assert result.violation is None, f"seed {plan.seed}: {result.violation}"
    return result


def known(*first: int, of: int) -> tuple[int, ...]:
    """Try the known seeds first, then all others, in case the random draws have changed."""
    return (*first, *range(of))


def rules_broken(seeds: Iterable[int], *faults: str) -> Iterator[str]:
    """Lazily yield the violation that each seed finds."""
    for seed in seeds:
        violation = run(draw(seed, members=3, seconds=10.0, faults=faults)).violation
        if violation is not None:
            yield violation.rule


@pytest.mark.slow
def test_seed_gives_same_trace_with_and_without_recorder() -> None:
    first = sound(draw(28))
    again = run(draw(28), recorder=Recorder(seed=28))
    other = sound(draw(9, members=3, seconds=1.0))
    assert (first.trace, first.events) == (again.trace, again.events)
    assert first.trace != other.trace
    assert again.recording is not None
    assert len(again.recording.messages) > 100
    assert {"master", "start"} <= {mark.kind for mark in again.recording.marks}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 8])
def test_idle_master_fast_path_does_not_change_trace(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rests = 0
    is_quiescent = Replica._is_idle

    def counted(self: Replica) -> bool:
        nonlocal rests
        found = is_quiescent(self)
        rests += found
        return found

    monkeypatch.setattr(Replica, "_is_idle", counted)
    trace = sound(draw(seed)).trace
    assert rests > 50
    monkeypatch.setattr(Replica, "_is_idle", lambda self: False)
    assert sound(draw(seed)).trace == trace


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("name", LIKELY[:: how_many(8, 1)])
def test_each_fault_is_injected_and_survived_in_isolation(name: str) -> None:
    happened = 0
    for seed in range(3):
        seconds = 12.0 if IS_FULL or seed else 2.0
        workload = "lock" if BY_NAME[name] in STORE_FAULTS else None
        plan = draw(seed, members=3, seconds=seconds, faults=(name,), workload=workload)
        result = sound(plan)
        happened += result.sometimes.get(f"fault {name}", 0)
        if happened and not IS_FULL:
            break
    assert happened


def test_fault_plan_is_determined_by_seed_and_options() -> None:
    plan = draw(11)
    assert plan == draw(11)
    assert plan != draw(12)
    assert msgspec.json.decode(msgspec.json.encode(plan), type=Plan) == plan
    less = plan.without(frozenset(plan.faults[:1]))
    assert set(less.actions) < set(plan.actions)
    assert plan.only(frozenset((1,))).actions == plan.actions[:1]
    named = draw(11, faults=("kill", "cut"), members=4, seconds=3.0)
    assert named.faults == ("kill", "cut")
    assert {action.fault for action in named.actions} == {"kill", "cut"}
    assert (named.members, named.seconds) == (4, 3.0)
    with pytest.raises(ValueError, match=r"unknown fault 'kil'.*kill-master"):
        draw(1, faults=("kil",))


def test_omitting_a_fault_keeps_timing_of_other_faults() -> None:
    both = {(a.at, a.fault) for a in draw(3, faults=("kill", "cut")).actions}
    one = {(a.at, a.fault) for a in draw(3, faults=("cut",)).actions}
    assert one < both


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("workload", BUILT_IN)
def test_every_workload_is_used_and_checked(workload: str) -> None:
    result = sound(draw(7, members=3, seconds=how_many(1, 10), workload=workload))
    assert result.workload == workload
    assert result.sometimes["call ok"] > 5


@pytest.mark.slow
def test_existing_clients_continue_against_restored_cluster() -> None:
    found: Counter[str] = Counter()
    for seed in (10, 13):
        plan = draw(seed, members=3, seconds=1.0, faults=("outside", "restore"))
        found.update(sound(plan).sometimes)
    assert found["restored"] == 2


@pytest.mark.slow
def test_membership_fault_grows_cluster_fully_and_shrinks_it_to_one() -> None:
    found: Counter[str] = Counter()
    for seed in known(1, of=8):
        plan = draw(seed, members=1, seconds=15.0, faults=("membership",))
        assert plan.machines == 7
        found.update(sound(plan).sometimes)
        if found["everybody belongs"] and found["one voter is left"]:
            break
    assert found["everybody belongs"]
    assert found["one voter is left"]
    assert found["membership add ok"]
    assert found["membership remove ok"]
    assert found["master removed"]


def test_random_plans_have_varied_valid_settings() -> None:
    plans = [draw(seed) for seed in range(40)]
    assert len({plan.settings.snapshot_entries for plan in plans}) > 3
    assert {plan.settings.lease_reads for plan in plans} == {False, True}
    assert all(
        plan.settings.max_clock_drift == 0.5 for plan in plans if "drift" in plan.faults
    )  # otherwise clock drift would exceed the leases' bound
    assert all(plan.settings.validate() for plan in plans)


def test_all_faults_are_described() -> None:
    assert len(BY_NAME) == len(FAULTS)
    assert all(fault.what and fault.name == fault.name.lower() for fault in FAULTS)


# -- what is wrong is noticed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "seeds", "rules"),
    [
        ("old-image", known(7, 9, of=10), "I-5 I-21 I-6 D3 S6"),
        ("lying-disk", known(of=10), "I-10 D1 D2 D3 I-21 I-5"),
    ],
    ids=["old-image", "lying-disk"],
)
def test_unsurvivable_faults_are_reported_as_safety_violations(
    fault: str, seeds: tuple[int, ...], rules: str
) -> None:
    found = []
    for seed in seeds:
        plan = draw(seed, members=3, seconds=20.0, faults=(fault, "kill", "cut"))
        violation = run(plan).violation
        if violation is not None:
            found.append(violation)
        if len(found) > 1:
            break
    assert found
    assert all(each.kind == "safety" and each.rule in rules.split() for each in found), found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mutant", "first"),
    [("accept-below-promise", 6), ("nothing-is-adopted", 2), ("journal-not-synced", 0)],
)
def test_core_mutants_are_caught_by_cluster_simulation(mutant: str, first: int) -> None:
    with apply(mutant):
        violations = (run(draw(seed)).violation for seed in known(first, of=20))
        assert any(each is not None and each.kind == "safety" for each in violations)


@pytest.mark.slow
def test_election_during_active_lease_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def soon(self: ReplicaState) -> float:
        return self.settings.election_timeout_seconds * (0.3 + 0.1 * self.random_value)

    monkeypatch.setattr(ReplicaState, "has_active_master", lambda self: self.leads)
    monkeypatch.setattr(ReplicaState, "election_delay", soon)
    assert "I-18" in rules_broken(known(5, of=6), "lease-clock", "isolate-master")


@pytest.mark.slow
def test_voting_before_recovery_completes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def at_once(self: Recovery) -> None:
        if self._local.recovering and not self._ticket:
            self._ticket = self._local.persist(recovering=False)
        real(self)

    real = Recovery.end_of_turn
    monkeypatch.setattr(Recovery, "end_of_turn", at_once)
    found = rules_broken(known(10, of=20), "rot", "flip-journal", "power")
    assert any(rule in {"W5", "I-19", "I-4", "I-10", "E5"} for rule in found)


@pytest.mark.slow
def test_a_change_that_is_applied_twice_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Applier.apply_change

    def twice(self: Applier, data: bytes, context: Context) -> bytes:
        if context.sequence == 20:
            real(self, data, context)
        return real(self, data, context)

    monkeypatch.setattr(Applier, "apply_change", twice)
    violation = run(draw(1, members=3, seconds=10.0, faults=())).violation
    assert violation is not None
    assert violation.rule in ("I-15", "I-10")


def test_unknown_outcome_reported_as_not_applied_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Unknown must never be reported as a failure (X4)."""

    def failed(message: str, request: int | None = None) -> NotAppliedError:
        return NotAppliedError(message)

    monkeypatch.setattr("clusterconsensus.runtime.requests.submits.OutcomeUnknownError", failed)
    assert "X4" in rules_broken(known(2, of=15), "isolate-master", "loss")


class Fickle(MapState):
    """A state machine that is not deterministic: it counts its instances."""

    made = 0

    def __init__(self) -> None:
        super().__init__()
        Fickle.made += 1
        self.number = Fickle.made

    def apply(self, change: object, context: Context) -> object:
        super().apply(change, context)
        return self.number if context.sequence % 10 == 0 else None


def test_a_state_machine_that_is_not_deterministic_is_caught() -> None:
    own = OwnWorkload(Fickle, lambda rng: ["put", "x", rng.randrange(10)])
    violation = run(draw(2, members=3, seconds=5.0, faults=()), workload=own).violation
    assert violation is not None
    assert violation.rule == "I-13"
    assert "not deterministic" in violation.text


class Forgetful(MapState):
    """Its snapshot leaves something out."""

    def install(self, snapshot: Readable) -> None:
        super().install(snapshot)
        self.apply(["delete", "x"], Context(0, 0, 0.0, 0))


@pytest.mark.slow
def test_a_snapshot_that_does_not_restore_is_caught() -> None:
    own = OwnWorkload(Forgetful, lambda rng: ["put", "x", rng.randrange(10)])
    violation = run(draw(2, members=3, seconds=5.0, faults=()), workload=own).violation
    assert violation is not None
    assert violation.rule == "I-14"


@pytest.mark.slow
def test_custom_state_machine_passes_under_faults() -> None:
    own = OwnWorkload(MapState, lambda rng: ["put", "x", rng.randrange(10)])
    result = run(draw(28), workload=own)
    assert result.violation is None
    assert result.workload == "own"


def test_history_contradicting_log_order_is_detected() -> None:
    history = History()
    first = history.begin("c1", ("put", "x", 1), 0.0)
    history.end(first, 1.0, "ok", None)
    second = history.begin("c2", ("put", "x", 2), 2.0)
    history.end(second, 3.0, "ok", 1)
    first.place, second.place = 0.0, 1.0
    operations = history.operations
    assert out_of_order(operations) is None
    assert against_model(operations, MapModel(), {}) is None
    second.result = 7
    assert "in log order it returns 1" in against_model(operations, MapModel(), {}).text
    first.place, second.place = 1.0, 0.0
    assert "is ordered before" in out_of_order(operations).text


def test_unknown_workload_error_lists_available_ones() -> None:
    with pytest.raises(ValueError, match="unknown workload 'heap'; choose from map"):
        built_in("heap")

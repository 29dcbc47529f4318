"""The store workloads. The deliberate bugs for rules T1 to T11 show that the checks can fail."""

import os

import pytest

from clusterconsensus.simulation import Recorder, draw, run
from clusterconsensus.simulation.faults.injector import INJECT
from clusterconsensus.simulation.faults.plan import BY_NAME, STORE_FAULTS
from clusterconsensus.simulation.recipes.availability import Availability
from clusterconsensus.simulation.recipes.workload import RECIPES
from clusterconsensus.simulation.runner.options import Options
from clusterconsensus.simulation.runner.runner import run_seeds
from clusterconsensus.simulation.runner.subprocesses import answer
from clusterconsensus.simulation.runner.worker_pool import MAX_SEED_SECONDS
from clusterconsensus.store import line
from clusterconsensus.store.client.line_attempts import Lines
from clusterconsensus.store.client.line_client import LineClient
from clusterconsensus.store.member.line_server import LineServer
from tests.support.patience import PATIENCE
from tests.support.searches import combined, how_many

FAULTS = ("isolate", *(fault.name for fault in STORE_FAULTS))
SEEDS = how_many(0, 42, "STORE_SEEDS")
PROGRESS = {
    "store-counter": "addition acknowledged",
    "store-queue": "entry taken",
    "schedule": "tick claimed",
    "mirror": "revision mirrored",
    "expiry": "expiring key written",
    "watch": "revision watched",
}


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("workload", combined(RECIPES, ("lock", "store-queue")))
def test_recipe_makes_progress_on_members_and_clients_under_faults(workload):
    result = run(draw(1, members=3, seconds=2.0, faults=FAULTS, workload=workload))
    assert result.violation is None
    for kind in ("embedded", "remote"):
        assert result.sometimes[f"{PROGRESS.get(workload, 'lock acquired')} ({kind})"]


@pytest.mark.slow
def test_clients_send_changes_on_lines_to_the_master(monkeypatch):
    async def record(self, connection, request, *seconds):
        is_own = connection.address == self._failover.address
        response = await ask(self, connection, request, *seconds)
        if isinstance(request, line.Write) and isinstance(response, list):
            routes.add((is_own, connection.is_at_follower))
        return response

    ask = Lines.ask
    routes = set()
    monkeypatch.setattr(Lines, "ask", record)
    for seed in (1, 3):
        options = {"members": 3, "seconds": 2.0, "faults": FAULTS, "workload": "store-counter"}
        assert run(draw(seed, **options)).violation is None
    assert {(True, True), (False, False)} <= routes


@pytest.mark.slow
def test_addition_whose_line_breaks_counts_twice_only_if_it_is_sent_as_new(monkeypatch):
    async def send_as_new(*_):
        return None

    def find_violation():
        options = {"members": 3, "seconds": 2.0, "faults": FAULTS, "workload": "store-counter"}
        return next(filter(None, (run(draw(seed, **options)).violation for seed in (1, 3))), None)

    monkeypatch.setattr(LineServer, "_on_outcome", lambda self, *_: self._transport.abort())
    assert find_violation() is None
    monkeypatch.setattr(LineClient, "_finish_write", send_as_new)
    assert "T3" in str(find_violation())


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(1, len(RECIPES))))
def test_store_seed_gives_the_same_run_in_another_process_and_when_recorded(seed):
    options = {"members": 3, "seconds": 2.0, "faults": FAULTS, "workload": "store"}
    program = (
        f"from clusterconsensus.simulation import *; print(run(draw({seed}, **{options})).trace)"
    )
    other = answer("-c", program, timeout=PATIENCE, PYTHONHASHSEED="7").decode().strip()
    assert run(draw(seed, **options), recorder=Recorder()).trace == other


@pytest.mark.search
@pytest.mark.skipif(not SEEDS, reason="`make search` runs the seeds")
@pytest.mark.timeout(2 * MAX_SEED_SECONDS)
def test_store_seeds_pass_and_reach_every_store_fault(restart_timeout):
    summary = run_seeds(
        range(SEEDS), Options(workload="store"), jobs=os.cpu_count() or 1, on_result=restart_timeout
    )
    assert [(result.seed, str(result.violation)) for result in summary.failures] == []
    for fault in STORE_FAULTS:
        assert summary.sometimes[f"fault {fault.name}"]
    assert summary.sometimes["lease lost (remote)"]


def test_store_workload_cycles_through_all_recipes():
    assert [draw(seed, workload="store").workload for seed in range(len(RECIPES))] == list(RECIPES)


def test_every_fault_has_an_implementation():
    assert INJECT.keys() == BY_NAME.keys()


@pytest.mark.parametrize(
    ("samples", "since", "is_served"),
    [
        ("ab ab ab", 0, True),
        ("ab ab ab", 1, False),
        ("ab ab - ab ab", 0, False),
        ("ab ab ab - -", 0, True),
        ("a a a a a", 0, False),
        ("a a a a a a", 0, True),
        ("a a a b b b", 0, False),
        ("ab ab a ab ab", 0, False),
    ],
)
def test_process_is_served_after_a_period_that_grows_with_unusable_members(
    samples, since, is_served
):
    availability = Availability(addresses=2)
    for second, members in enumerate(samples.split()):
        availability.record(second, frozenset(members.strip("-")))
    assert availability.was_served(since, seconds=2, failover_seconds=3) is is_served

"""Checks that every change must pass: 300 seeds that reach all rare paths, and 600,000 explorer
states.

Outside ``make search``, a few seeds cover every fault and workload, and each state space is cut.
Stories, mutants and journal crash states are in ``test_stories``, ``test_mutants`` and
``test_crash_states``. Set ``PROOF_SEEDS=6000`` for a longer search.
"""

import os

import msgspec
import pytest

from clusterconsensus.simulation.faults.plan import FAULTS, STORE_FAULTS, draw
from clusterconsensus.simulation.runner.options import Options
from clusterconsensus.simulation.runner.runner import run_seeds
from clusterconsensus.simulation.runner.worker_pool import MAX_SEED_SECONDS
from clusterconsensus.simulation.workloads import BUILT_IN
from clusterconsensus.verification.explorer import Bounds, explore
from tests.support.searches import IS_FULL, how_many

pytestmark = pytest.mark.search

ENOUGH = 300
"""So many seeds reach every rare path."""

FEW = (0, 1, 16, 19, 35, 38, 39)
"""These have every kind of trouble and every workload, and take little time."""

SEEDS = how_many(0, ENOUGH, "PROOF_SEEDS")
"""How many of all are run, the first ones; 0 for those few."""

REGRESSIONS = (
    577692970,  # a retry at a participant that was closing called "not applied" what was (X4)
    577693170,  # an orderly stop marked entries as chosen that were about to be replaced (W7, I-1)
    677,  # a second snapshot was to be installed while the first one was: the log had gone on (S4)
    7010202,  # a read and a member that nobody could reach: a master did nothing but ask (L1)
    5159,  # a snapshot was durable before the promise of the master that had sent it (R1b, I-5)
    600173,  # a new cluster with a silent member applied its first changes by older rules (R8)
    700879,  # a removed member kept the part of a snapshot that it was being sent (M8)
    144035453,  # the same, in the memory of its core
    88000538,  # a newcomer that was forgotten was told to found a cluster (I6)
)
"""Seeds that found something in the library once, for ``make search``."""

SPACES = (
    # An accept of an old ballot against a new one, with everything once.
    Bounds(states=200_000),
    # Three candidates, nothing lost.
    Bounds(ballots=3, changes=0, crashes=0, hangs=0, losses=0, repeats=0, ticks=0, states=100_000),
    # Crashes with unsynced writes.
    Bounds(changes=1, crashes=2, hangs=2, losses=0, repeats=0, ticks=0, states=150_000),
    # Anything may overtake anything.
    Bounds(changes=1, crashes=0, hangs=0, losses=0, repeats=1, reorder=True, states=150_000),
)


@pytest.mark.slow
@pytest.mark.timeout(2 * MAX_SEED_SECONDS)
def test_seeds_pass_and_reach_every_rare_path(restart_timeout) -> None:
    numbers = [*range(SEEDS), *REGRESSIONS] if SEEDS else FEW
    jobs = (os.cpu_count() or 1) if SEEDS else 1
    summary = run_seeds(numbers, Options(), jobs=jobs, keep_going=True, on_result=restart_timeout)
    failed = [
        f"seed {result.seed}: {result.violation}; clusterconsensus simulate --seed {result.seed}"
        for result in summary.failures
    ]
    assert not failed, "\n".join(failed)
    assert summary.seeds == len(numbers)
    assert "call from outside ok" not in summary.missing
    assert not summary.missing or SEEDS < ENOUGH


def test_quick_seed_set_covers_every_fault_and_workload() -> None:
    plans = [draw(seed) for seed in FEW]
    assert {fault for plan in plans for fault in plan.faults} >= {
        f.name for f in FAULTS if f.likely and f not in STORE_FAULTS
    }
    assert {plan.workload for plan in plans} >= set(BUILT_IN)


@pytest.mark.slow
@pytest.mark.parametrize("bounds", SPACES, ids=["all", "ballots", "crashes", "reorder"])
def test_explored_event_orders_violate_no_invariant(bounds: Bounds) -> None:
    if not IS_FULL:
        bounds = msgspec.structs.replace(bounds, states=bounds.states // 40)
    found = explore(bounds)
    assert found.violation is None, found.violation.story()
    assert found.states == bounds.states or found.exhausted


def test_explorer_bounds_total_at_least_600000_states() -> None:
    assert sum(bounds.states for bounds in SPACES) >= 600_000

"""Schedules, simulated clusters and explored states do not depend on ``PYTHONHASHSEED``."""

import pytest

from clusterconsensus.simulation.runner.subprocesses import answer
from tests.support.searches import how_many

PROGRAM = """
from clusterconsensus.simulation.runner.seeds import run
from clusterconsensus.simulation.faults.plan import draw
from clusterconsensus.verification.explorer import Bounds, explore
from clusterconsensus.verification.mutants import order_under

print("schedules", order_under())
for seed in range(3):
    found = run(draw(seed, members=3, seconds=1.0, faults=("cut", "loss", "kill")))
    print("seed", seed, found.trace, found.events)
for reorder in (False, True):
    found = explore(Bounds(states=1_000, reorder=reorder))
    print(found.states, found.transitions, found.depth, found.moments, found.steps, found.sometimes)
"""


@pytest.mark.slow
@pytest.mark.search
def test_results_are_independent_of_hash_seed() -> None:
    first, *others = (
        answer("-c", PROGRAM, PYTHONHASHSEED=str(number)) for number in range(1, how_many(3, 4))
    )
    assert first.count(b"\n") == 6
    assert {first} == set(others)

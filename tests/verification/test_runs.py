"""Simulated clusters of a class whose calls run once pass under all faults (O1 to O6).

Set ``RUN_SEEDS=2000`` for a longer search. ``verification.runs.seeds`` repeats a seed.
"""

from collections import Counter

import pytest

from clusterconsensus.simulation import draw
from clusterconsensus.verification.runs.seeds import REQUIRED, run_plan, short_plan
from tests.support.searches import how_many

pytestmark = [pytest.mark.search, pytest.mark.slow]

ENOUGH = 200
"""This many seeds reach every rare path."""
SEEDS = how_many(6, ENOUGH, "RUN_SEEDS")


def test_seeds_pass_and_reach_every_rare_path(restart_timeout):
    sometimes = Counter()
    for seed in range(SEEDS):
        result = run_plan(draw(seed, workload="own") if SEEDS >= ENOUGH else short_plan(seed))
        restart_timeout(result)
        assert result.violation is None, f"seed {seed}"
        sometimes.update(result.sometimes)
    assert sometimes["record in parts"]
    assert SEEDS < ENOUGH or [name for name in REQUIRED if not sometimes[name]] == []

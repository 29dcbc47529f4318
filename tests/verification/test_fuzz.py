"""Random schedules against the consensus core alone, with a fixed set of seeds.

A failure names its seed; ``python -m tests.verification.test_fuzz SEED`` prints the full schedule.
``FUZZ_SEEDS=10000`` runs more seeds.
"""

import sys

import pytest

from clusterconsensus.verification.cores.fuzz import Schedule
from tests.support.searches import how_many

SEEDS = how_many(20, 400, "FUZZ_SEEDS")
PER_TEST = 50

REGRESSIONS = (37, 102, 301, 366, 399, 440, 488, 506)
"""Seeds that found something once, in the core or in the harness."""


def run(seed: int) -> Schedule:
    schedule = Schedule(seed)
    try:
        schedule.run()
    except Exception as error:
        raise AssertionError(
            f"seed {seed} fails: {error}; python -m tests.verification.test_fuzz {seed}"
        ) from error
    return schedule


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("first", range(0, SEEDS, PER_TEST))
def test_random_schedules_violate_no_invariant(first: int) -> None:
    for seed in range(first, min(first + PER_TEST, SEEDS)):
        run(seed)


@pytest.mark.slow
def test_regression_seeds_pass() -> None:
    for seed in REGRESSIONS:
        run(seed)


@pytest.mark.slow
def test_same_seed_gives_same_schedule() -> None:
    reported: list[list[str]] = []
    for _ in range(2):
        schedule = Schedule(3, tells=True)
        schedule.run()
        reported.append(schedule.cluster.transcript.told)
    assert reported[0] == reported[1]
    assert len(reported[0]) > 100


RARE = {
    "cut": "truncation from",
    "voters": "adding: ok",
    "read": "reads",
    "acknowledged": "gives",
    "forgotten": "compacts its log",
    "installed": "installs the snapshot",
    "damaged": "recovering from data loss",
    "whole": "has recovered up to",
    "handed over": "the master hands over",
    "by lease": "ReadAsk by lease",
}
"""What some schedule must tell, under a name for it."""


@pytest.mark.slow
def test_random_schedules_reach_rare_events() -> None:
    """The schedules reach what they are there for: fail-over, cut logs, new voters, reads,
    snapshots, damage, handing over."""
    seen = dict.fromkeys(("masters", *RARE), 0)
    # The first three show all of it; when schedules are drawn anew, others will.
    for seed in (3, 29, 37, *range(40)):
        if all(seen.values()):
            break
        schedule = Schedule(seed, tells=True)
        schedule.run()
        reported = "\n".join(schedule.cluster.transcript.told)
        seen["masters"] += len(schedule.cluster.ghost.masters) > 2
        for name, text in RARE.items():
            seen[name] += text in reported
    assert all(seen.values()), seen


if __name__ == "__main__":
    told = Schedule(int(sys.argv[1]), tells=True)
    try:
        told.run()
    finally:
        print("\n".join(told.cluster.transcript.told))

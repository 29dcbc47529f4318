"""Cluster simulations with the matching fault also catch mutants that stories catch."""

from dataclasses import replace

import pytest

from clusterconsensus.verification.mutants import MUTANTS, kill


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fault", "seed", "rule"),
    [
        ("bound-by-the-settings-of-today", "settings", 21, "I-18"),
        ("time-stands", "clock-ahead", 0, "R10"),
    ],
)
def test_cluster_simulation_catches_mutant_with_matching_fault(
    name: str, fault: str, seed: int, rule: str
) -> None:
    numbers = range(seed, seed + 1)
    found = kill(replace(MUTANTS[name], story="", cluster_seeds=numbers, faults=(fault,)))
    assert found.rule == rule, found

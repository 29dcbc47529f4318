"""Simulated clusters form from a list of members, in trouble all the while."""

from __future__ import annotations

import pytest

from clusterconsensus.simulation.bootstrap_scenario import bootstrap
from clusterconsensus.verification.mutants.cluster_checks import FORMING_SEEDS


@pytest.mark.parametrize("seed", sorted({*range(8), *FORMING_SEEDS}))
def test_one_list_makes_one_cluster(seed: int) -> None:
    bootstrap(seed)

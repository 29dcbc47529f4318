"""Simulated clusters bootstrap from a member list under continuous faults."""

import pytest

from clusterconsensus.simulation.bootstrap_scenario import bootstrap
from clusterconsensus.verification.mutants.cluster_checks import FORMING_SEEDS


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({*range(8), *FORMING_SEEDS}))
def test_member_list_bootstraps_exactly_one_cluster_under_faults(seed: int) -> None:
    bootstrap(seed)

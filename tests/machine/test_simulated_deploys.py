"""Seeded deploys on simulated disks. Each run raises if a member loses a call or cannot start."""

import pytest

from clusterconsensus.verification.mutants.deploy_checks import (
    Deployment,
    compatible_deploys,
    incompatible_deploys,
)
from tests.searches import how_many


@pytest.mark.search
@pytest.mark.parametrize("scenario", [compatible_deploys, incompatible_deploys])
@pytest.mark.parametrize("seed", range(how_many(2, 60)))
def test_deploys_with_crashes_keep_every_acknowledged_call(seed, scenario):
    Deployment(seed).run(scenario)

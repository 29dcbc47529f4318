"""The simulated deploys that catch deliberate bugs."""

from collections.abc import Callable

from clusterconsensus.verification.deploys.deployment import Deployment
from clusterconsensus.verification.deploys.scenarios import (
    changed_method,
    compatible_deploys,
    incompatible_deploys,
    lost_master,
    removed_method,
)

DEPLOY_CHECKS: dict[str, Callable[[], None]] = {
    "compatible deploys": lambda: Deployment(2).run(compatible_deploys),
    "incompatible deploys": lambda: Deployment(1).run(incompatible_deploys),
    "changed method": lambda: Deployment(1).run(changed_method),
    "removed method": lambda: Deployment(1).run(removed_method),
    "lost master": lambda: Deployment(2).run(lost_master),
}

"""Clock faults: drift and jumps of wall clocks and monotonic clocks."""

from random import Random

from clusterconsensus.simulation.faults.base import FaultContext


def wall_clock(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    jump = rng.choice((-3600.0, -60.0, -1.0, 1.0, 60.0, 3600.0))
    machine.wall_skew += jump
    return f"the wall clock of {machine} jumps by {jump:g} s"


def clock_ahead(context: FaultContext, rng: Random) -> str:
    """Set all wall clocks ahead for a while, so that entries get future times."""
    machines = list(context.cluster.machines.values())
    ahead, seconds = rng.choice((600.0, 86400.0, 1e7)), context.random_duration(rng)
    for machine in machines:
        machine.wall_skew += ahead

    def correct() -> None:
        for machine in machines:
            machine.wall_skew -= ahead
        context.cluster.did("the wall clocks are corrected")

    context.later(seconds, correct)
    return f"all wall clocks are {ahead:g} s ahead, for {seconds:.2f} s"


def wrong_clock(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.masters if rng.random() < 0.5 else None)
    error = rng.choice((-1, 1, 1)) * rng.choice((600.0, 86400.0, 365 * 86400.0))
    machine.wall_skew += error
    return f"the wall clock of {machine} is wrong by {error:g} s"


def drift(context: FaultContext, rng: Random) -> str:
    return _set_rates(context, rng, (-0.3, -0.05, 0.0, 0.05, 0.3))


def _set_rates(context: FaultContext, rng: Random, errors: tuple[float, ...]) -> str:
    description = []
    for machine in context.cluster.machines.values():
        machine.set_clock(rate=1.0 + rng.choice(errors))
        description.append(f"{machine} {machine.clock.rate:g}")
    return f"clock rates are {', '.join(description)}"


def lease_clock(context: FaultContext, rng: Random) -> str:
    """Make monotonic clocks drift or jump within ``max_clock_drift``. Drift and jumps share
    that allowance, because both may occur during one lease.
    """
    settings = context.plan.settings
    if "drift" not in context.plan.faults and rng.random() < 0.5:
        return _set_rates(context, rng, (-0.02, 0.0, 0.02))
    target = context.any_machine(rng)
    now, timeout = context.cluster.world.now, settings.election_timeout_seconds
    if now < context.clock_jumped_at + 3 * timeout:
        return ""  # two jumps during one lease would exceed max_clock_drift
    context.clock_jumped_at = now
    jump = rng.choice((-1, 1)) * timeout * (0.02 if "drift" in context.plan.faults else 0.04)
    target.set_clock(jump=jump)
    return f"the clock of {target} jumps by {jump:g} s"

"""A rolling restart that changes the settings of one member at a time."""

from random import Random

import msgspec

from clusterconsensus.settings import Settings
from clusterconsensus.simulation.faults.ballots import force_election
from clusterconsensus.simulation.faults.base import FaultContext
from clusterconsensus.simulation.machine import Machine


def settings(context: FaultContext, rng: Random) -> str:
    """Roll out new settings, sometimes to only some members. Sometimes the master is isolated
    just as another member restarts.
    """
    machines = list(context.cluster.machines.values())
    if rng.random() < 0.6:
        leases = not context.target_settings.lease_reads
        context.target_settings = msgspec.structs.replace(
            context.target_settings, lease_reads=leases
        )
        description = f"leases are switched {'on' if leases else 'off'}"
    else:
        timeout = rng.choice((0.5, 1.0, 2.0))
        context.target_settings = msgspec.structs.replace(
            context.target_settings,
            election_timeout_seconds=timeout,
            heartbeat_seconds=0.2 * timeout,
        )
        description = f"the election timeout becomes {timeout:g} s"
    count = len(machines) if rng.random() < 0.7 else 1 + rng.randrange(len(machines))
    pause = context.random_duration(rng) / 2
    strikes = rng.randrange(2 * count)
    for index, machine in enumerate(rng.sample(machines, count)):
        restart = _restart_and_elect if index == strikes else _restart_with
        context.later(index * pause, restart, context, machine, context.target_settings)
    return f"{description} on {count} of {len(machines)} members, one every {pause:.2f} s"


def _restart_with(context: FaultContext, machine: Machine, settings: Settings) -> None:
    machine.settings = settings
    if machine.runs:
        machine.kill()
        machine.start()


def _restart_and_elect(context: FaultContext, machine: Machine, settings: Settings) -> None:
    """Restart a member after all others have lost contact with the master, so that its vote decides
    whether a successor is elected.
    """
    timeout = context.plan.settings.election_timeout_seconds
    masters = context.cluster.masters
    others = [each for each in context.cluster.machines.values() if each not in masters]
    for master in masters:
        for other in others:
            if other is not machine:
                context.cut_both_ways(master, other, 4 * timeout)

    def inject() -> None:
        for master in masters:
            context.cut_both_ways(master, machine, 3 * timeout)
        _restart_with(context, machine, settings)
        force_election(context, others, 2 * timeout)

    context.later(1.1 * timeout, inject)

"""Faults that target what distinguishes two masters: ballot numbers, ballot owners and leases.

Random faults rarely give two members the same ballot number, or elect a successor within
milliseconds of a lease's expiry. These faults set up such situations step by step.
"""

import asyncio
from random import Random

from clusterconsensus.simulation.faults.base import FaultContext
from clusterconsensus.simulation.faults.targeted import start_election
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.network import kind_of

STANDING_STEPS = 0.02
"""Interval between forced election attempts, in election timeouts."""


def lease_edge(context: FaultContext, rng: Random) -> str:
    """Partition the master and elect a successor as early as possible, while delayed responses from
    the followers still reach the old master.
    """
    cluster, timeout = context.cluster, context.plan.settings.election_timeout_seconds
    master = context.any_machine(rng, cluster.masters)
    others = [machine for machine in cluster.machines.values() if machine is not master]
    slow = timeout * rng.choice((0.0, 0.3, 0.6))
    restarted = min(len(others), rng.choice((0, 0, 1, 9)))
    for other in others:
        cluster.network.slow[other.id, master.id] = slow
        context.later(3 * timeout, cluster.network.slow.pop, (other.id, master.id), None)

    def inject() -> None:
        for other in others:
            context.cut_link(master.id, other.id, 2.5 * timeout)
            if not slow:  # otherwise the master learns of its successor after a delay
                context.cut_link(other.id, master.id, 2.5 * timeout)
        for other in rng.sample(others, restarted):
            if other.runs:
                other.kill()
                other.start()
        force_election(context, others, 2 * timeout)

    context.later(slow + timeout * rng.random() * 0.3, inject)
    return f"responses to {master} are delayed by {slow:.2f} s, then its messages are dropped"


def force_election(context: FaultContext, machines: list[Machine], seconds: float) -> None:
    """Make the machines start elections repeatedly, until one leads or ``seconds`` have
    passed.
    """
    if seconds <= 0 or any(context.cluster.leads(machine) for machine in machines):
        return
    for machine in machines:
        if machine.participant is not None:
            start_election(context, machine)
    step = STANDING_STEPS * context.plan.settings.election_timeout_seconds
    context.later(step, force_election, context, machines, seconds - step)


def twins(context: FaultContext, rng: Random) -> str:
    """Elect two masters in succession with the same ballot number.

    The first is partitioned and collects uncommitted entries until its log is longer than the
    second's. Then the second is killed and the first is reconnected.
    """
    voters = context.cluster.sound_voters()
    rest = sorted(
        (machine for machine in voters if not context.cluster.leads(machine)),
        key=lambda machine: machine.id,
    )
    if len(voters) < 3 or context.cluster.network.filter is not None:
        return ""
    context.spawn(_elect_twice(context, rest[-1], rng))
    return f"{rest[-1]} will be elected with the same ballot number as another master"


def _is_active(context: FaultContext) -> bool:
    return not context.healed  # as a call, so that mypy does not assume it across an await


async def _elect_twice(context: FaultContext, second: Machine, rng: Random) -> None:
    cluster, timeout = context.cluster, context.plan.settings.election_timeout_seconds
    isolated = {second.id}
    may_stand = set(cluster.machines)

    def lost(source: str, target: str, content: bytes) -> bool:
        if source in isolated or target in isolated:
            return True
        return source not in may_stand and kind_of(content) in ("Probe", "Prepare")

    def new_master() -> Machine | None:
        found = [machine for machine in cluster.masters if machine.id not in isolated]
        return found[0] if found else None

    end = context.filter_messages(lost)
    try:
        for master in cluster.masters:
            master.kill()
            context.later(0.1, master.start)
        if not _is_active(context) or not await cluster.until(new_master, 5 * timeout):
            return
        await asyncio.sleep(0.05)
        first = new_master()
        if first is None or not _is_active(context):
            return
        # The first master's followers must time out before the second runs for election. The
        # second missed the first ballot, so it picks the same number.
        isolated.add(first.id)
        may_stand = {second.id}
        await asyncio.sleep(1.05 * timeout)
        isolated.discard(second.id)
        force_election(context, [second], timeout)
        if not _is_active(context) or not await cluster.until(
            lambda: cluster.leads(second), timeout
        ):
            return
        await asyncio.sleep(timeout * rng.choice((0.05, 0.2)))
        if not _is_active(context):
            return
        cluster.did(f"{second} succeeded {first} as master and is killed")
        second.kill()
        context.later(3 * timeout, second.start)
        isolated.clear()
        may_stand = set(cluster.machines)
        force_election(context, [first], 2 * timeout)
    finally:
        end()

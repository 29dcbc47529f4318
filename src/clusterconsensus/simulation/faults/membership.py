"""Membership changes during a run, and a foreign cluster that tries to add a member."""

import asyncio
from random import Random
from typing import Any

from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.types import Member
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.faults.base import FaultContext, ignore


def members(context: FaultContext, rng: Random) -> str:
    """Add a member: usually a new machine through a voter, sometimes any through any."""
    cluster = context.cluster
    if context.spare and rng.random() < 0.7:
        cluster.add_machine(context.spare.pop(0)).start()
    voters = [machine.id for machine in cluster.sound_voters()]
    fresh = [m for m in cluster.machines.values() if m.id not in voters and not m.is_lost]
    sensible = rng.random() < 0.8
    target = context.any_machine(rng, fresh if fresh and sensible else None)
    via = context.any_machine(rng, cluster.sound_voters() if sensible else cluster.up)
    future = via.ask(lambda participant: participant.add_participant(target.member, timeout=5.0))
    future.add_done_callback(ignore)
    return f"the addition of {target} is requested through {via}"


def membership(context: FaultContext, rng: Random) -> str:
    """Change the membership continuously, using the spare machines of ``Plan.machines``."""
    context.spawn(context.operators.run(rng))
    return "the membership changes continuously"


def remove_member(context: FaultContext, rng: Random) -> str:
    cluster, operators = context.cluster, context.operators
    voters = operators.in_configuration()
    if cluster.masters and rng.random() < 0.3:
        voters = [machine for machine in cluster.masters if machine in voters]
    target, via = context.any_machine(rng, voters), operators.pick_member(rng)
    if via is None:
        return ""
    if rng.random() < 0.3:
        context.isolate(target, context.random_duration(rng))
    context.spawn(operators.ask(via, Action.REMOVE, target))
    return f"the removal of {target} is requested through {via}"


def replace_wiped(context: FaultContext, rng: Random) -> str:
    cluster, operators = context.cluster, context.operators
    via = operators.pick_member(rng)
    if via is None:
        return ""
    absent = operators.absent()
    target = context.any_machine(rng, absent or operators.in_configuration())
    if not absent:
        if target.life is None or cluster.has_stranger:
            return ""
        if not target.in_doubt and not cluster.may_lose_another():
            return ""
        operators.wiped = True
        target.crash()
        target.wipe()
    context.spawn(operators.replace(via, target))
    return f"the disk of {target} is wiped, and its replacement is requested through {via}"


def transfer(context: FaultContext, rng: Random) -> str:
    operators = context.operators
    via = operators.pick_member(rng)
    target = context.any_machine(rng, operators.in_configuration())
    if via is None:
        return ""
    context.spawn(operators.ask(via, Action.TRANSFER, target))
    return f"a handover to {target} is requested through {via}"


def move(context: FaultContext, rng: Random) -> str:
    """Restart one machine or all at new addresses, which may be each other's, then change the
    membership. Only the restarted processes get the new member list.
    """
    cluster = context.cluster
    machines = list(cluster.machines.values())
    way = rng.choice(("one", "one", "master", "all", "swap"))
    if way == "one":
        machines = [rng.choice(machines)]
    elif way == "master":
        machines = [rng.choice(cluster.masters or machines)]
    addresses = [machine.member.address for machine in (*machines[1:], machines[0])]
    for machine, swapped in zip(machines, addresses, strict=True):
        rng.choice((machine.kill, machine.crash))()
        address = swapped if way == "swap" else f"{machine.id}-{machine.starts}"
        machine.member = Member(machine.id, address)
        context.restart_later(rng, machine)
    cluster.members = {each.id: each.member.address for each in cluster.machines.values()}
    then = rng.choice((members, members, remove_member, replace_wiped, transfer))

    def change() -> None:
        if description := context.attempt(then, rng):
            cluster.did(description)

    context.later(context.random_duration(rng), change)
    return f"the new addresses are {', '.join(str(machine.member) for machine in machines)}"


def stranger(context: FaultContext, rng: Random) -> str:
    """Make a foreign cluster with the same name try to add one of the members (I1)."""
    target = context.any_machine(rng, context.cluster.sound_voters())
    if context.operators.wiped:
        return ""  # a member with an empty disk may join any cluster
    stranger = context.cluster.stranger()
    if stranger is None:
        return ""
    future = stranger.ask(
        lambda participant: participant.add_participant(target.member, timeout=2.0)
    )
    future.add_done_callback(must_be_refused)
    return f"a foreign cluster tries to add {target}"


def must_be_refused(future: asyncio.Future[Any]) -> None:
    if future.exception() is None:
        raise BrokenError("I1", "a foreign cluster added a member of this cluster")

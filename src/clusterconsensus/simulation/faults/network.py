"""Network faults: lost, delayed, duplicated and corrupt messages, and partitions."""

from random import Random

from clusterconsensus.simulation.faults.base import FaultContext
from clusterconsensus.simulation.world.network import KINDS


def loss(context: FaultContext, rng: Random) -> str:
    context.cluster.network.loss = rng.choice((0.01, 0.05, 0.2, 0.4))
    return f"{context.cluster.network.loss:.0%} of all messages are lost"


def delay(context: FaultContext, rng: Random) -> str:
    network = context.cluster.network
    timeout = context.plan.settings.election_timeout_seconds
    network.jitter_seconds = rng.choice((0.001, 0.01, 0.05))
    network.late = rng.choice((0.01, 0.1))
    network.late_seconds = timeout * rng.choice((0.5, 2.0, 10.0))
    return f"{network.late:.0%} of all messages are up to {network.late_seconds:.1f} s late"


def repeat(context: FaultContext, rng: Random) -> str:
    context.cluster.network.repeat = rng.choice((0.02, 0.2))
    return f"{context.cluster.network.repeat:.0%} of all messages arrive twice"


def overtake(context: FaultContext, rng: Random) -> str:
    context.cluster.network.overtake = rng.choice((0.05, 0.5))
    return f"{context.cluster.network.overtake:.0%} of all messages may be reordered"


def garble(context: FaultContext, rng: Random) -> str:
    context.cluster.network.garble = rng.choice((0.002, 0.02))
    return f"{context.cluster.network.garble:.1%} of all frames are corrupted"


def replay(context: FaultContext, rng: Random) -> str:
    return "an old message is delivered again" if context.cluster.network.replay() else ""


def misdeliver(context: FaultContext, rng: Random) -> str:
    description = "a message arrives at the wrong machine"
    return description if context.cluster.network.misdeliver() else ""


def cut(context: FaultContext, rng: Random) -> str:
    two = context.two_ids(rng)
    seconds = context.random_duration(rng)
    context.cut_link(*two, seconds)
    context.cut_link(two[1], two[0], seconds)
    return f"the link between {two[0]} and {two[1]} is cut for {seconds:.2f} s"


def one_way(context: FaultContext, rng: Random) -> str:
    two = context.two_ids(rng)
    seconds = context.random_duration(rng)
    context.cut_link(*two, seconds)
    return f"messages from {two[0]} to {two[1]} are dropped for {seconds:.2f} s"


def split(context: FaultContext, rng: Random) -> str:
    ids = list(context.cluster.machines)
    if len(ids) < 2:
        return ""
    left = rng.sample(ids, 1 + rng.randrange(len(ids) - 1))
    seconds = context.random_duration(rng)
    for one in ids:
        for other in ids:
            if (one in left) != (other in left):
                context.cut_link(one, other, seconds)
    return f"{' '.join(sorted(left))} are partitioned from the rest for {seconds:.2f} s"


def bridge(context: FaultContext, rng: Random) -> str:
    ids = list(context.cluster.machines)
    if len(ids) < 3:
        return ""
    middle = ids[rng.randrange(len(ids))]
    rest = [each for each in ids if each != middle]
    left = rng.sample(rest, max(1, len(rest) // 2))
    seconds = context.random_duration(rng)
    for one in rest:
        for other in rest:
            if (one in left) != (other in left):
                context.cut_link(one, other, seconds)
    return f"only {middle} can reach all machines for {seconds:.2f} s"


def isolate(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng)
    how = rng.choice(("both", "both", "inbound", "outbound"))
    seconds = context.random_duration(rng)
    context.isolate(machine, seconds, how)
    return f"{machine} is isolated ({how}) for {seconds:.2f} s"


def isolate_master(context: FaultContext, rng: Random) -> str:
    machine = context.any_machine(rng, context.cluster.masters)
    seconds = context.random_duration(rng)
    context.isolate(machine, seconds)
    return f"the master {machine} is isolated for {seconds:.2f} s"


def disconnect(context: FaultContext, rng: Random) -> str:
    two = context.two_ids(rng)
    context.cluster.network.break_link(*two)
    context.cluster.network.break_link(two[1], two[0])
    return f"the connections between {two[0]} and {two[1]} are reset"


def block(context: FaultContext, rng: Random) -> str:
    network = context.cluster.network
    kinds = set(rng.sample(sorted(KINDS.values()), 1 + rng.randrange(3)))
    seconds = context.random_duration(rng)
    network.blocked_kinds |= kinds
    context.later(seconds, network.blocked_kinds.difference_update, kinds)
    return f"{', '.join(sorted(kinds))} messages are dropped for {seconds:.2f} s"

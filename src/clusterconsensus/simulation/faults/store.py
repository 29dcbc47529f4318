"""Faults for store workloads: failures of remote clients, and an operator's interventions."""

from random import Random

from clusterconsensus.simulation.faults.base import FaultContext, ignore, pick
from clusterconsensus.simulation.recipes.processes import TIMEOUT_SECONDS, ClientProcess
from clusterconsensus.store.model.operations import Change, Compact, Delete, RevokeLease


def _any_client(context: FaultContext, rng: Random) -> ClientProcess:
    clients = () if context.actors is None else context.actors.clients.values()
    return pick(rng, [each for each in clients if not (each.loop.is_held or each.is_closing)])


def client_cut(context: FaultContext, rng: Random) -> str:
    """Silently drop a client's traffic with some or all members, in one direction or both."""
    client = _any_client(context, rng)
    count = len(client.addresses)
    members = rng.sample(client.addresses, rng.choice((1, rng.randint(1, count), count)))
    how = rng.choice(("both", "both", "inbound", "outbound"))
    seconds = 2 * context.random_duration(rng)
    for member in members:
        if how != "inbound":
            context.cut_link(client.name, member, seconds)
        if how != "outbound":
            context.cut_link(member, client.name, seconds)
    return f"{client} is partitioned ({how}) from {' '.join(members)} for {seconds:.2f} s"


def client_late_response(context: FaultContext, rng: Random) -> str:
    """Partition a client, and deliver the responses to its last requests late."""
    client = _any_client(context, rng)
    last_request, delay = rng.random(), 0.3 * rng.random()
    seconds = 2 * context.random_duration(rng)
    for member in client.addresses:
        context.cut_link(member, client.name, last_request + delay)
        context.later(last_request, context.cut_link, client.name, member, seconds)
    return f"responses to {client} are delayed, and then its requests are dropped"


def stale_member(context: FaultContext, rng: Random) -> str:
    """Partition a member from its peers or a client, for so long that clients must move."""
    client = _any_client(context, rng)
    if context.cluster.network.cuts:
        return ""
    in_use = [response.address for response in client.line.responses]
    machine = context.cluster.machines[rng.choice(in_use or client.addresses)]
    seconds = rng.uniform(6.0, 14.0)
    if rng.random() < 0.3:
        context.cut_link(machine.id, client.name, seconds)
        return f"responses from {machine} to {client} are dropped for {seconds:.2f} s"
    context.isolate(machine, seconds)
    return f"{machine} can reach only its clients for {seconds:.2f} s"


def client_pause(context: FaultContext, rng: Random) -> str:
    client = _any_client(context, rng)
    seconds = context.random_duration(rng)
    client.loop.pause()
    context.later(seconds, client.loop.resume)
    return f"{client} is paused for {seconds:.2f} s"


def client_restart(context: FaultContext, rng: Random) -> str:
    client, actors = _any_client(context, rng), context.actors
    if actors is None:
        return ""

    def restart() -> None:
        client.kill()
        context.later(rng.random(), actors.start_clients)

    if rng.random() < 0.5:
        restart()
        return f"{client} is killed"
    actors.close(client).add_done_callback(lambda _: context.later(rng.random(), restart))
    return f"{client} closes its store and exits"


def _submit(context: FaultContext, rng: Random, change: Change) -> None:
    master = pick(rng, context.cluster.masters)
    future = master.ask(lambda member: member.submit(change, timeout=TIMEOUT_SECONDS))
    future.add_done_callback(ignore)


def revoke(context: FaultContext, rng: Random) -> str:
    """Delete the key or revoke the lease of a holder or waiter, usually the oldest."""
    actors = context.actors
    if actors is None:
        return ""
    keys = [kv for kv in actors.reference.keys(b"") if kv.lease and not kv.key.startswith(b".")]
    if not keys:
        return ""
    kv = keys[0] if rng.random() < 0.7 else rng.choice(keys)
    # A queue's claim key is reused, so a late deletion could hit the next consumer.
    deletes = rng.random() < 0.5 and not kv.key.startswith(b"queue/")
    _submit(context, rng, Delete(kv.key) if deletes else RevokeLease(kv.lease))
    actors.revoked.add(kv.lease)
    return f"an operator {'deletes' if deletes else 'revokes the lease of'} {kv.key.decode()}"


def compact(context: FaultContext, rng: Random) -> str:
    if context.actors is None:
        return ""
    revision = context.actors.reference.state().space.revision
    _submit(context, rng, Compact(revision))
    return f"the history is compacted up to revision {revision}"

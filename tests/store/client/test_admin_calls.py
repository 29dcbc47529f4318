"""Calls that change the cluster have no session, so only one member may hold them at a time."""

import asyncio

import pytest

from clusterconsensus.calls import Permission
from clusterconsensus.client import Client
from clusterconsensus.errors import NoMasterError, OutcomeUnknownError
from tests.store.client.rig import RigClient, Wires, simulate


async def operator(rig, addresses):
    """Return a ``Client``, and the object that disturbs its connections."""
    wiring = RigClient(rig, addresses)

    class Operator(Client):
        def _make_connector(self, addresses, cluster, tls):
            return Wires(wiring)

    return await rig.stack.enter_async_context(Operator(list(addresses), "store")), wiring


async def master_last(rig):
    master = await rig.master()
    return sorted(rig.stores, key=lambda name: name == master)


def priority_at(rig, name):
    return next(
        each.priority for each in rig.stores[name].participant.status().members if each.id == "a"
    )


@pytest.mark.slow
def test_a_partitioned_member_does_not_undo_a_later_change():
    async def main(rig):
        await rig.cluster("abc")
        names = await master_last(rig)
        client, _ = await operator(rig, names)
        serve, held = rig.stores[names[0]].participant.set_priority, []

        async def outlive_the_connection(*arguments, **options):
            held.append(asyncio.create_task(serve(*arguments, **options)))
            await asyncio.shield(held[-1])

        rig.stores[names[0]].participant.set_priority = outlive_the_connection
        rig.isolate(names[0])
        await client.set_priority("a", 2)
        await client.set_priority("a", 3)
        rig.network.cuts = set()
        await asyncio.sleep(10)
        assert priority_at(rig, names[-1]) == 3

    simulate(main)


@pytest.mark.slow
def test_a_transfer_with_a_slow_response_is_made_once():
    async def main(rig):
        await rig.cluster("abc")
        client, wiring = await operator(rig, "abc")
        master, wiring.delay = await rig.master(), lambda _: 4
        await client.transfer_master()
        assert wiring.sent["transfer"] == 1
        assert await rig.master() != master

    simulate(main)


def test_only_an_idempotent_change_is_repeated_after_a_broken_connection():
    async def main(rig):
        await rig.cluster("abc")
        client, wiring = await operator(rig, "abc")
        wiring.fault = lambda it: it.verb != "ping" and wiring.sent[it.verb] == 1 and "broken"
        with pytest.raises(OutcomeUnknownError):
            await client.transfer_master()
        await client.set_priority("a", 2)
        assert (wiring.sent["transfer"], wiring.sent["priority"]) == (1, 2)

    simulate(main)


@pytest.mark.parametrize("permissions", [set(Permission), {Permission.ADMIN}])
def test_a_frozen_member_neither_gets_a_change_nor_delays_it_for_long(permissions):
    async def main(rig):
        await rig.cluster("abc")
        client, wiring = await operator(rig, "abc")
        wiring.fault = lambda exchange: exchange.address == "a" and "silent"
        wiring.permissions, began = frozenset(permissions), wiring.now()
        await client.transfer_master(timeout=600)
        assert wiring.now() - began < 3
        assert wiring.sent["transfer"] == 1

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("addresses", ["a", "abc"])
def test_a_change_without_a_master_is_not_applied(addresses):
    async def main(rig):
        await rig.cluster("abc")
        client, _ = await operator(rig, addresses)
        for name in "ab":
            rig.isolate(name)
        await asyncio.sleep(5)
        for tenths in range(3, 100, 7):
            with pytest.raises(NoMasterError):
                await client.set_priority("a", 2, timeout=tenths / 10)

    simulate(main)

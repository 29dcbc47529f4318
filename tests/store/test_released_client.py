"""A client of the released version shares locks, counters and queues with a current one."""

import asyncio
import contextlib
import itertools
import json
import os
import sys
from asyncio.subprocess import PIPE

import pytest

from clusterconsensus.client import Client
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.store import StoreClient
from tests.harness.async_processes import async_process
from tests.participant.helpers import Ports, run
from tests.store import sharing
from tests.store.sharing import ROUNDS
from tests.support.patience import PATIENCE
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpacked(PREVIOUS.commit, tmp_path_factory)


@contextlib.asynccontextmanager
async def child(source, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(source)}
    command = [sys.executable, "-P", sharing.__file__, *arguments]
    async with async_process(command, stdin=PIPE, stdout=PIPE, env=environment) as process:
        yield process
        process.stdin.close()
        await asyncio.wait_for(process.communicate(), PATIENCE)


@pytest.mark.slow
@pytest.mark.parametrize("version", ["current", "released"])
def test_old_and_new_clients_share_recipes_on_a_member_of_either_version(
    version, released, tmp_path
):
    async def main(address, peer):
        source = SOURCE if version == "current" else released
        async with child(source, "member", address, peer, tmp_path / "a") as member:
            assert await member.stdout.readline() == b"ready\n"
            async with child(released, "client", address) as old:
                assert await sharing.work(address, "new", "old") == [
                    f"old{n}" for n in range(ROUNDS)
                ]
                assert json.loads(await old.stdout.read()) == [f"new{n}" for n in range(ROUNDS)]
            async with StoreClient([address]) as store:
                assert await store.counter("x").value() == 2 * ROUNDS
                limit = store.counter("limit", ttl=600)
                assert await limit.seconds_left() == 0
                await limit.add()
                assert 500 < await limit.seconds_left() <= 600
                assert await store.counter("x").seconds_left() == float("inf")
                guarded = await store.range("guarded/")
                assert [int(kv.value) for kv in guarded.kvs] == [2 * ROUNDS] * 3
                for number in range(2 * ROUNDS):
                    async with store.queue("ordered").take() as entry:
                        assert int(entry.value) == number + 1

    with contextlib.closing(Ports()) as ports:
        run(main(ports.take(), ports.take()))


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("versions", ["new", "old", "new old"])
def test_old_and_new_clients_share_dead_letters_and_leave_no_record(versions, released, tmp_path):
    async def main(addresses, peers):
        async def old(command):
            client.stdin.write(f"{command}\n".encode())
            return json.loads(await client.stdout.readline())

        async def new(command):
            return await sharing.queue_command(queue, command)

        async with contextlib.AsyncExitStack() as stack:
            members = []
            for name, address in addresses.items():
                arguments = address, json.dumps(peers), tmp_path / name, name
                source = SOURCE if name == "new" else released
                members.append(await stack.enter_async_context(child(source, "of", *arguments)))
            for member in members:
                assert await member.stdout.readline() == b"ready\n"
            everywhere = list(addresses.values())
            client = await stack.enter_async_context(child(released, "queue", ",".join(everywhere)))
            store = await stack.enter_async_context(StoreClient(everywhere, timeout=60))
            queue = store.queue("shared", max_tries=2)
            for first, last, other in itertools.product((old, new), repeat=3):
                await first("put")
                assert [await first("fail"), await last("fail")] == [1, 2]
                await other("put")
                assert await other("take") == 1
                [letter] = await queue.dead_letters()
                assert letter.error == "KeyError: 'fail'"
                assert [await old("dead"), await other("revive"), await first("take")] == [1, 1, 1]
                assert not (await store.range("queue/")).kvs
            for _ in range(12):
                await old("put")
            tries = [await consumer("take") for consumer in [new] * 10 + [old] * 2]
            assert tries == [1] * 12  # although the new consumer may have claimed ahead
            assert not (await store.range("queue/")).kvs

    with contextlib.closing(Ports()) as ports:
        run(main(*({name: ports.take() for name in versions.split()} for _ in range(2))))


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("order", ["abc", "cab", "bca"][: how_many(1, 3)])
def test_holders_and_waiters_continue_through_a_rolling_upgrade(order, released, tmp_path):
    async def main(addresses, peers):
        async def start(source, name):
            arguments = addresses[name], json.dumps(peers), tmp_path / name, name
            return await stack.enter_async_context(child(source, "of", *arguments))

        async def wait_for_contenders(count):
            async with contextlib.aclosing(store.watch("lock/x/", prefix=True)) as changes:
                while len(await lock.contenders()) < count:
                    await anext(changes)

        async def level():
            async with Client(list(addresses.values()), "store", timeout=60) as client:
                return (await client.status())["feature_level"]

        async def consume():
            async with store.queue("idle").take() as entry:
                return entry.value

        async with contextlib.AsyncExitStack() as stack:
            members = {name: await start(released, name) for name in peers}
            for member in members.values():
                assert await member.stdout.readline() == b"ready\n"
            everywhere = ",".join(addresses.values())
            async with (
                StoreClient(list(addresses.values()), timeout=60) as store,
                child(released, "client", everywhere) as old,
                asyncio.TaskGroup() as tasks,
            ):
                await store.queue("held").put("entry")
                consumer = tasks.create_task(consume())
                async with store.lock("x", ttl=30) as lock, store.queue("held").take():
                    new = tasks.create_task(sharing.work(everywhere, "new", "old"))
                    await wait_for_contenders(3)
                    for number, name in enumerate(order):
                        assert await level() == PREVIOUS.level
                        members[name].stdin.close()
                        assert await members[name].wait() == 0
                        assert await (await start(SOURCE, name)).stdout.readline() == b"ready\n"
                        assert await store.counter("upgrades").add() == number + 1
                    while await level() < FEATURE_LEVEL:
                        await store.put("noise", "")
                    assert lock.held
                    assert (await store.range("guarded/")).count == 0
                await store.queue("idle").put("entry", delay=0.1)
                assert await consumer == b"entry"
                assert await new == [f"old{n}" for n in range(ROUNDS)]
                assert json.loads(await old.stdout.read()) == [f"new{n}" for n in range(ROUNDS)]
                guarded = await store.range("guarded/")
                assert [int(kv.value) for kv in guarded.kvs] == [2 * ROUNDS] * 3
                assert await store.queue("held").size() == 0

    with contextlib.closing(Ports()) as ports:
        run(main(*({name: ports.take() for name in "abc"} for _ in range(2))))

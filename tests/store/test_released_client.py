"""A client of the released version shares locks, counters and queues with a current one."""

import asyncio
import contextlib
import json
import os
import sys
from asyncio.subprocess import PIPE

import pytest

from clusterconsensus.store import StoreClient
from tests.participant.helpers import Ports, run
from tests.processes.children import SOURCE
from tests.processes.test_versions import unpacked
from tests.store import sharing
from tests.store.sharing import ROUNDS


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpacked("911e203", tmp_path_factory)


@contextlib.asynccontextmanager
async def child(source, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(source)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-P", sharing.__file__, *arguments, stdin=PIPE, stdout=PIPE, env=environment
    )
    try:
        yield process
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        raise
    finally:
        process.stdin.close()
        await process.communicate()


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
                guarded = await store.range("guarded/")
                assert [int(kv.value) for kv in guarded.kvs] == [2 * ROUNDS] * 3
                for number in range(2 * ROUNDS):
                    async with store.queue("ordered").take() as entry:
                        assert int(entry.value) == number + 1

    with contextlib.closing(Ports()) as ports:
        run(main(ports.take(), ports.take()))

"""The loops and waits of a client outlast an outage in which members report that they are gone."""

import asyncio

import pytest

from clusterconsensus import ParticipantClosedError, RemovedError, WrongClusterError
from tests.store.client import rig as rig_module
from tests.store.virtual import stop


@pytest.mark.slow
@pytest.mark.parametrize(
    ("addresses", "error"),
    [("a", ParticipantClosedError), ("ab", RemovedError), ("ab", WrongClusterError)],
)
def test_loops_resume_after_the_only_reachable_member_refused(addresses, error, monkeypatch):
    def refuse(*_):
        raise error("refused by the member")

    async def main(rig):
        [member] = await rig.cluster("a")
        client, ticks, entries = await rig.client(addresses), asyncio.Queue(), asyncio.Queue()
        mirror = await client.map("x", int).mirror()
        with monkeypatch.context() as patch:
            patch.setattr(rig_module, "admit", refuse)
            loops = [
                asyncio.create_task(client.schedule("x", every=2).run(ticks.put)),
                asyncio.create_task(client.queue("x").run(entries.put)),
            ]
            await asyncio.sleep(25)
            assert not any(loop.done() for loop in loops)
        await member.queue("x").put("entry")
        await ticks.get()
        assert (await entries.get()).value == b"entry"
        await asyncio.sleep(2)
        assert mirror.staleness_seconds < 2
        await stop(*loops)

    rig_module.simulate(main)

"""A master that closes waits for all its followers to get the last results, but not for long."""

import asyncio
from unittest.mock import MagicMock

import pytest

from clusterconsensus.runtime.versions import drain
from tests.consensus.one import B, C, One
from tests.support.virtual_time import now, run


@pytest.mark.parametrize(
    ("third", "seconds"), [("slow", 0.2), ("disconnected", 0.1), ("silent", drain.WAIT_SECONDS)]
)
def test_master_waits_for_each_connected_follower_up_to_a_limit(third, seconds):
    async def main():
        def respond(name):
            progress[name].contact_at = now()

        one, loop = One(), asyncio.get_running_loop()
        one.lead()
        one.local.program, progress = 7, one.replica.master.progress
        host = MagicMock(clock=now, **{"parts.replica": one.replica})
        host.parts.applier.last_change_seq = 0
        for name in (B, C):
            progress[name].contact_at = -1
            progress[name].probing = name == C and third == "disconnected"
        loop.call_later(0.1, respond, B)
        if third == "slow":
            loop.call_later(0.2, respond, C)
        await drain.Drain(host).run()
        assert now() == pytest.approx(seconds, abs=2 * drain.POLL_SECONDS)

    run(main())

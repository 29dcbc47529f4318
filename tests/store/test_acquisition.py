"""Every recipe cleans up in the same way after a request whose outcome is unknown."""

import asyncio

import pytest

from clusterconsensus import OutcomeUnknownError
from tests.store.virtual import Process, at_levels, hold

BLOCKS = {
    "lock": lambda store: store.lock("x", ttl=60),
    "group": lambda store: store.group("x", ttl=60).join("a"),
    "double barrier": lambda store: store.double_barrier("x", 2, "a", ttl=60),
    "queue": lambda store: store.queue("x", ttl=60).take(),
}


class BehindFrozenMember(Process):
    """Its first change times out, and is applied when it is retried or ``forward`` is called."""

    delayed = None
    is_first = True

    async def change(self, change, *, timeout=None):
        if self.is_first:
            self.is_first, self.delayed = False, change
            raise OutcomeUnknownError("timed out")
        return await super().change(change, timeout=timeout)

    async def forward(self):
        change, self.delayed = self.delayed, None
        return change and await self.cluster.apply(change)

    async def retry(self, error, *, timeout=None):
        return await self.forward()


@pytest.mark.parametrize("recipe", BLOCKS)
@at_levels(4)
async def test_request_that_arrives_after_its_cleanup_leaves_no_key(cluster, recipe):
    store = BehindFrozenMember(cluster, 0)
    with pytest.raises(OutcomeUnknownError):
        await hold(BLOCKS[recipe](store))
    await asyncio.sleep(5)
    await store.forward()
    assert (len(cluster.state.space.keys), len(cluster.state.leases)) == (0, 0)

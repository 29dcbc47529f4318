"""A class with a query that is slow on its member's clock, and takes no real time."""

import asyncio
import contextlib
import functools

import msgspec

from clusterconsensus import Participant, query
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.requests import query_slices
from clusterconsensus.runtime.requests.query_slices import QuerySlices
from clusterconsensus.util.clock import boot_seconds
from tests.client import line_helpers
from tests.client.line_helpers import Shop
from tests.participant.helpers import STEADY

SETTINGS = msgspec.structs.replace(STEADY, apply_slice_seconds=0.01)


class Timeline:
    """A member's clock, which a slow query advances, and the iteration in which each one ran."""

    def __init__(self):
        self.skipped_seconds = 0.0
        self.iteration = 0
        self.runs = []

    def clock(self):
        return boot_seconds() + self.skipped_seconds

    def spend(self):
        self.skipped_seconds += 2 * SETTINGS.apply_slice_seconds
        self.runs.append(self.iteration)

    @contextlib.contextmanager
    def counting(self):
        def count():
            nonlocal handle
            self.iteration += 1
            handle = loop.call_soon(count)

        loop = asyncio.get_running_loop()
        handle = loop.call_soon(count)
        try:
            yield
        finally:
            handle.cancel()


timeline = Timeline()


class Reports(Shop):
    @query
    def report(self, key: int) -> int:
        timeline.spend()
        return key


async def start(shops, max_round_seconds=0.0):
    """Start a member. By default, a delay of this process cannot lengthen its turns."""
    timeouts = max_round_seconds / SETTINGS.election_timeout_seconds
    shops.monkeypatch.setattr(query_slices, "MAX_ROUND_TIMEOUTS", timeouts)
    timeline.runs.clear()
    shops.monkeypatch.setattr(line_helpers, "Shop", Reports)
    member = functools.partial(Participant, environment=Environment(clock=timeline.clock))
    shops.monkeypatch.setattr(line_helpers, "Participant", member)
    return await shops.start(settings=SETTINGS)


@contextlib.contextmanager
def without_turns(monkeypatch):
    """Let all queries wait during a block. Provide a function that counts them."""
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(QuerySlices, "begin", lambda self: False)
        patch.setattr(QuerySlices, "_take_turn", lambda self, _: held.append(self))
        timeline.skipped_seconds += SETTINGS.apply_slice_seconds
        yield lambda: sum(len(queue) for each in held for queue in each._queues.values())
    for slices in held:
        asyncio.get_running_loop().call_soon(slices._take_turn, 0.0)

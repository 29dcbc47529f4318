"""The timeout of one ``call``, on participants and clients, async and blocking."""

import asyncio
import contextlib
from functools import partial

import pytest

from clusterconsensus import InvalidChangeError, Machine, OutcomeUnknownError, Participant, sync
from clusterconsensus.client import Client
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.participant.helpers import UNHURRIED, FaultyFiles, run
from tests.support.patience import PATIENCE


class Till(Machine):
    sold: int = 0

    def sell(self, count: int) -> int:
        self.sold += count
        return self.sold

    def hold(self, timeout: float = 7.0) -> float:
        self.sold += 1
        return timeout

    def note(self, **details: float) -> dict[str, float]:
        return details


class InThreads:
    """Makes the calls of a blocking object awaitable."""

    def __init__(self, blocking):
        self.call = partial(asyncio.to_thread, blocking.call)
        self.retry = partial(asyncio.to_thread, blocking.retry)


@contextlib.asynccontextmanager
async def caller_of(kind, directory, files):
    with contextlib.closing(Ports()) as ports:
        address = ports.take()
        options = {
            "cluster": "shop",
            "member": "a",
            "members": {"a": address},
            "state": Till(),
            "directory": directory,
            "settings": UNHURRIED,
            "transport": HttpTransport(address),
            "environment": Environment(files=files),
        }
        async with contextlib.AsyncExitStack() as stack:
            if kind == "blocking participant":
                blocking = sync.Participant(**options)
                await asyncio.to_thread(blocking.start)
            else:
                caller = await stack.enter_async_context(Participant(**options))
            if kind == "client":
                caller = await stack.enter_async_context(Client(address, "shop", timeout=PATIENCE))
            elif kind == "blocking client":
                blocking = sync.Client(address, "shop", timeout=PATIENCE)
            if kind.startswith("blocking"):
                stack.push_async_callback(asyncio.to_thread, blocking.close)
                caller = InThreads(blocking)
            stack.callback(files.go.set)
            yield caller


@pytest.mark.slow_with(kind=["blocking client"])
@pytest.mark.parametrize(
    "kind", ["participant", "blocking participant", "client", "blocking client"]
)
def test_call_times_out_by_its_own_timeout_and_can_be_retried(tmp_path, kind):
    async def main():
        files = FaultyFiles()
        async with caller_of(kind, tmp_path, files) as shop:
            assert await shop.call(Till.sell, 1, timeout=None) == 1
            for method, named, result in [
                (Till.sell, {"count": 2, "timeout": 0.1}, 3),
                (Till.hold, {"timeout": PATIENCE, "call_timeout": 0.1}, PATIENCE),
            ]:
                files.go.clear()
                with pytest.raises(OutcomeUnknownError) as raised:
                    async with asyncio.timeout(PATIENCE / 2):
                        await shop.call(method, **named)
                files.go.set()
                assert await shop.retry(raised.value) == result
            assert await shop.call(Till.sell, 0) == 4

            assert await shop.call(Till.hold, timeout=0.0) == 0.0
            assert await shop.call(Till.hold, call_timeout=PATIENCE) == 7.0
            both = {"timeout": 0.0, "call_timeout": 0.0}
            assert await shop.call(Till.note, **both) == both
            with pytest.raises(InvalidChangeError, match="pass only one"):
                await shop.call(Till.sell, 1, **both)
            with pytest.raises(InvalidChangeError, match="number of seconds, not '5'"):
                await shop.call(Till.sell, 1, timeout="5")
            assert await shop.call(Till.sell, 0) == 6

    run(main())

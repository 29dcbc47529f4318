"""An applied change is never reported as not applied, however its response is lost.

The table crosses each route, each loss, and each failure of the later attempts. Threads block on
real sockets, so ``test_line_threads`` has their rows.
"""

import asyncio
from itertools import product

import pytest

from clusterconsensus import Outcome, errors
from clusterconsensus.client.connector import ConnectError, ResponseLostError
from clusterconsensus.transport import line_frames
from tests.store.client.line_rig import LineRigClient, LineWires
from tests.store.client.losses import LOSSES, PAGES, refusal
from tests.store.client.rig import simulate

ROUTES = [*product(["line", "http"], [1, 3])]
"""The way of the first attempt, and the number of concurrent changes."""
LATER_FAILURES = [*PAGES, "unreachable", "silent", "closed", "restored"]


class Canned:
    """A response with the given chunks and errors. Without any, it stays silent."""

    def __init__(self, status=0, *chunks):
        self.status = status
        self.headers = {}
        self.chunks = iter(chunks)

    async def read(self):
        if not self.status:
            await asyncio.Event().wait()
        if isinstance(chunk := next(self.chunks, b""), Exception):
            raise chunk
        return chunk

    def close(self):
        pass


class LosingWires(LineWires):
    """Loses the next response once the client has a ``loss``, and fails all later requests."""

    async def request(self, *request):
        client = self.client
        if client.has_lost:
            if client.later in PAGES:
                return Canned(*PAGES[client.later])
            if client.later == "silent":
                return Canned()
            raise ConnectError("refused")
        exchange = await super().request(*request)
        if not client.loss:
            return exchange
        body = await exchange.read()
        exchange.close()
        match client.lose("http"):
            case "silent":
                return Canned()
            case "broken":
                return Canned(200, ResponseLostError("reset"))
            case "truncated":
                return Canned(200, body[:-1], ResponseLostError("reset"))
            case "corrupt":
                return Canned(502, b"text")
        return Canned(*refusal(errors.OutcomeUnknownError("timed out")))

    async def upgrade(self, *request):
        def write(data):
            _, id = line_frames.HEAD.unpack_from(data)
            match self.client.loss and self.client.lose("line"):
                case None:
                    deliver(data)
                case "broken":
                    far.abort()
                case "truncated":
                    deliver(data[:-1])
                case "corrupt":
                    deliver(line_frames.HEAD.pack(4, id) + b"text")
                case "unknown":
                    deliver(line_frames.HEAD.pack(1, id) + line_frames.UNKNOWN)

        upgraded = await super().upgrade(*request)
        far = upgraded.end.peer
        deliver = far.write
        far.write = write
        return upgraded


class LosingClient(LineRigClient):
    loss = None
    later = None
    has_lost = None
    """The way on which the response was lost."""

    def _make_connector(self, addresses, cluster, tls):
        return LosingWires(self)

    def lose(self, way):
        self.has_lost = way
        if self.later == "closed":
            self.closing = asyncio.ensure_future(self.aclose())
        if self.later == "restored":  # another call has found a restore
            self._channel.failover.cluster.restores_followed += 1
            self._channel.restore_notice.is_pending = True
        return self.loss


def check(way, count, rows):
    async def check_row(rig, row):
        async with LosingClient(rig, "a", timeout=1) as client:
            for _ in range(10 if way == "line" else 1):
                await client.delete("unused")
            client.loss, client.later = row
            calls = (client.counter(str(row)).add() for _ in range(count))
            found = await asyncio.gather(*calls, return_exceptions=True)
            assert client.has_lost == way, row
            assert {each.outcome for each in found} == {Outcome.UNKNOWN}, (row, found)
            client.loss = client.has_lost = None
            if client.later not in ("closed", "restored", "expired session"):
                totals = [(await client.retry(each)).value for each in found]
                assert totals == [*range(1, count + 1)], row
            assert await rig.stores["a"].counter(str(row)).value() == count, row

    async def main(rig):
        await rig.cluster("a")
        await asyncio.gather(*(check_row(rig, row) for row in rows))

    simulate(main)


@pytest.mark.parametrize(("way", "count"), ROUTES)
def test_outcome_stays_unknown_if_the_repetition_reaches_no_member(way, count):
    check(way, count, [("silent", "unreachable"), ("corrupt", "proxy 404")])


@pytest.mark.slow
@pytest.mark.parametrize(("way", "count"), ROUTES)
def test_outcome_stays_unknown_after_any_loss_and_any_later_failure(way, count):
    check(way, count, product(LOSSES, LATER_FAILURES))

"""The cost of clients' held reads for a member, and its response to invalid ones."""

import asyncio
import base64
import hashlib
import os
from collections import Counter

import aiohttp
import msgspec
import pytest

from clusterconsensus import Machine, Refusal, query
from clusterconsensus.admin import Admin
from clusterconsensus.calls.watch import MAX_POLLED_QUERIES
from clusterconsensus.client import Client, polls
from clusterconsensus.runtime.clients import held_reads
from clusterconsensus.runtime.watches import watch_budget
from clusterconsensus.transport.asgi import client_api
from tests.harness.forks import Fork
from tests.participant.helpers import cluster, run
from tests.participant.tills import waiting
from tests.support.patience import PATIENCE, until

RUNS = Counter()


class ClosedError(Refusal):
    pass


class Lots(Machine):
    prices: dict[int, int] = {}  # noqa: RUF012

    def bid(self, lot: int) -> None:
        self.prices[lot] = self.prices.get(lot, 0) + 1

    @query
    def price(self, lot: int) -> int:
        RUNS[lot] += 1
        return self.prices.get(lot, 0)

    @query
    def listed(self, lot: int) -> list[int]:
        RUNS["listed"] += 1
        if lot in self.prices and lot < 0:
            raise ClosedError("the lot is closed")
        return [self.prices.get(lot, 0)]

    @query
    def last_price(self, lots: list[int]) -> int:
        return self.prices.get(lots.pop(), 0)


def served(tmp_path, scenario):
    async def main():
        async with (
            cluster(tmp_path, "a", state=Lots()) as members,
            Admin(members["a"], address=members.ports.take()) as admin,
            Client(admin.address, "shop", timeout=PATIENCE) as client,
            aiohttp.ClientSession() as session,
        ):

            async def post(body, known=None, timeout=PATIENCE):
                headers = {"Clusterconsensus-Timeout": str(timeout)}
                if known is not None:
                    headers["Clusterconsensus-Unless"] = hashlib.sha256(known).hexdigest()
                url = f"http://{admin.address}/_clusterc/shop/read"
                async with session.post(url, json=body, headers=headers) as response:
                    is_closed = response.headers.get("Connection") == "close"
                    return response.status, await response.read(), is_closed

            await members["a"].call(Lots.bid, 99)  # its session is a change too
            await scenario(members["a"], client, post)

    RUNS.clear()
    run(main())


PRICE = {"question": ["price", [1], {}]}


@pytest.mark.essential
def test_polls_run_a_query_only_after_a_change_and_once_for_all(tmp_path, monkeypatch):
    monkeypatch.setattr(polls, "LANE_SECONDS", (0.01,) * len(polls.LANE_SECONDS))
    dispatched = []
    outcomes = polls.Polls._outcomes
    monkeypatch.setattr(polls.Polls, "_outcomes", lambda *a: dispatched.append(1) or outcomes(*a))

    async def scenario(shop, client, post):
        watches = [client.watch(Lots.price, 1, timeout=PATIENCE + n % 2) for n in range(10)]
        assert set(await asyncio.gather(*map(anext, watches))) == {0}
        results = asyncio.gather(*map(anext, watches))
        await until(lambda: len(dispatched) >= 6)
        assert RUNS[1] == 2  # a first read for each timeout
        await shop.call(Lots.bid, 1)
        assert set(await results) == {1}
        assert RUNS[1] == 3

    served(tmp_path, scenario)


def test_held_reads_run_a_query_only_after_a_change_and_once_for_all(tmp_path):
    async def scenario(shop, client, post):
        for _ in range(3):
            assert await post(PRICE, b"0", timeout=0.09) == (200, b"0", False)
        assert RUNS[1] == 1
        held = asyncio.gather(*(post(PRICE, b"0") for _ in range(5)))
        await until(lambda: shop.status().watches == 5)
        await shop.call(Lots.bid, 1)
        assert set(await held) == {(200, b"1", False)}
        assert RUNS[1] == 2

    served(tmp_path, scenario)


@pytest.mark.essential
def test_held_read_never_gets_a_kept_result_that_is_older_than_its_own(tmp_path):
    async def scenario(shop, client, post):
        assert await post(PRICE, b"other") == (200, b"0", False)
        await shop.call(Lots.bid, 1)
        assert await post(PRICE, b"1", timeout=0.09) == (200, b"1", False)

    served(tmp_path, scenario)


def test_identical_watches_get_their_own_results_and_errors_beside_a_healthy_one(tmp_path):
    async def scenario(shop, client, post):
        watches = [client.watch(Lots.listed, lot) for lot in (-1, -1, 1, 1)]
        await asyncio.gather(*map(anext, watches))
        outcomes = asyncio.gather(*map(anext, watches), return_exceptions=True)
        await until(lambda: shop.status().watches == 2)
        await shop.call(Lots.bid, -1)
        await shop.call(Lots.bid, 1)
        first_error, second_error, first, second = await outcomes
        assert type(first_error) is type(second_error) is ClosedError
        assert first_error is not second_error
        assert first == second == [1]
        assert first is not second

    served(tmp_path, scenario)


def test_query_that_changes_its_argument_gets_a_new_one_for_each_run(tmp_path):
    async def scenario(shop, client, post):
        watch = client.watch(Lots.last_price, [99, 1])
        for price in range(3):
            assert await anext(watch) == price
            await shop.call(Lots.bid, 1)

    served(tmp_path, scenario)


@pytest.mark.parametrize(("crowded_share", "is_closed"), [(0.9, False), (0, True)])
def test_surplus_read_is_not_held_and_loses_its_connection_only_if_the_listener_is_crowded(
    tmp_path, monkeypatch, crowded_share, is_closed
):
    monkeypatch.setattr(client_api, "HELD_SHARE", 0)
    monkeypatch.setattr(client_api, "CROWDED_SHARE", crowded_share)
    monkeypatch.setattr(held_reads, "HOLD_SECONDS", 10 * PATIENCE)
    monkeypatch.setattr(held_reads, "CROWDED_SECONDS", PATIENCE)

    async def scenario(shop, client, post):
        assert await post(PRICE, b"0", timeout=10 * PATIENCE) == (200, b"0", is_closed)
        await shop.call(Lots.bid, 1)
        assert await post(PRICE, b"0") == (200, b"1", is_closed)

    served(tmp_path, scenario)


def test_surplus_read_at_a_crowded_listener_does_not_run_beyond_the_budget(tmp_path, monkeypatch):
    monkeypatch.setattr(client_api, "HELD_SHARE", 0)
    monkeypatch.setattr(client_api, "CROWDED_SHARE", 0)
    resting = []

    async def rest_forever(self, min_seconds):
        resting.append(None)
        await asyncio.Event().wait()

    monkeypatch.setattr(watch_budget.Budget, "rest", rest_forever)

    async def scenario(shop, client, post):
        local = shop.watch(Lots.price, 2)
        await anext(local)
        [task] = await waiting(shop, local)
        await until(lambda: resting)
        status, _, is_closed = await post(PRICE, b"0")
        assert (status, is_closed, RUNS[1]) == (429, True, 0)
        task.cancel()

    served(tmp_path, scenario)


def test_invalid_polls_are_refused_and_an_invalid_question_spares_the_others(tmp_path):
    valid = base64.b64encode(msgspec.msgpack.encode(["price", [1], {}])).decode()
    no_query = base64.b64encode(msgspec.msgpack.encode(["bid", [1], {}])).decode()

    def poll(*questions, seconds=5):
        return {"poll": {"queries": [[each, ""] for each in questions], "hold_seconds": seconds}}

    async def scenario(shop, client, post):
        status, body, _ = await post(poll(*[valid] * (MAX_POLLED_QUERIES + 1)), b"")
        assert status == 422
        assert str(MAX_POLLED_QUERIES).encode() in body
        assert (await post(poll(), b""))[0] == 422
        assert (await post(poll(valid, seconds=-1), b""))[0] == 422
        status, body, _ = await post(poll("%", "", no_query, valid), b"")
        assert msgspec.json.decode(body) == {"0": None, "1": None, "2": None, "3": "AA=="}
        assert shop.state.prices == {99: 1}
        for question in (None, 5, ["bid", [1], {}]):
            for fields in ({}, {"packed": True}):
                request = {"question": question, **fields}
                assert await post(request, b"") == await post(request)

    served(tmp_path, scenario)


@pytest.mark.slow
def test_watches_whose_poll_is_too_large_for_the_listener_continue_singly(tmp_path, monkeypatch):
    refused = []
    read_body = client_api.ClientApi._body

    async def limited(self, receive):
        if len(body := await read_body(self, receive)) > 20_000:
            refused.append(None)
            raise client_api.TooLargeError("the body is too large")
        return body

    monkeypatch.setattr(client_api.ClientApi, "_body", limited)

    async def scenario(shop, client, post):
        watches = [client.watch(Lots.last_price, [*range(n, 3000), 1]) for n in range(10)]
        assert set(await asyncio.gather(*map(anext, watches))) == {0}
        tasks = await waiting(shop, *watches)
        await shop.call(Lots.bid, 1)
        assert set(await asyncio.gather(*tasks)) == {1}
        assert refused

    served(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_watches_without_disturbing_the_polls_of_its_parent(tmp_path):
    async def in_child(client):
        watch = client.watch(Lots.price, 99)
        return await anext(watch) == 1 and await anext(watch) == 2

    def fork(client):
        with Fork(lambda: not asyncio.run(in_child(client))) as child:
            return child.wait()

    async def scenario(shop, client, post):
        watch = client.watch(Lots.price, 99)
        await anext(watch)
        [task] = await waiting(shop, watch)
        child = asyncio.ensure_future(asyncio.to_thread(fork, client))
        await until(lambda: shop.status().watches == 2 or child.done())
        await shop.call(Lots.bid, 99)
        assert (await task, await child) == (2, 0)

    served(tmp_path, scenario)


def test_wait_begins_with_a_barrier_and_a_later_result_needs_another(tmp_path, monkeypatch):
    barriers = []
    monkeypatch.setattr(held_reads, "nothing", lambda state: barriers.append(state.prices.get(1)))

    async def scenario(shop, client, post):
        held = asyncio.ensure_future(post(PRICE, b"0"))
        await until(lambda: shop.status().watches)
        assert barriers == [None]
        await shop.call(Lots.bid, 1)
        assert await held == (200, b"1", False)
        assert barriers == [None, 1]

    served(tmp_path, scenario)


def test_change_during_the_first_barrier_needs_another(tmp_path, monkeypatch):
    async def scenario(shop, client, post):
        barrier = held_reads.HeldReads._barrier
        barriers = []

        async def bid_after_the_comparison(*arguments):
            barriers.append(await barrier(*arguments))
            if len(barriers) == 1:
                await shop.call(Lots.bid, 1)

        monkeypatch.setattr(held_reads.HeldReads, "_barrier", bid_after_the_comparison)
        assert await post(PRICE, b"0") == (200, b"1", False)
        assert len(barriers) == 2

    served(tmp_path, scenario)


def test_watches_work_with_the_task_factory_of_an_application(tmp_path):
    async def scenario(shop, client, post):
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        watches = [client.watch(Lots.price, 1), shop.watch(Lots.price, 1)]
        assert [await anext(watch) for watch in watches] == [0, 0]
        for price in (1, 2):
            tasks = await waiting(shop, *watches)
            await shop.call(Lots.bid, 1)
            assert await asyncio.gather(*tasks) == [price, price]

    served(tmp_path, scenario)


def test_poll_whose_header_a_proxy_has_removed_waits_for_its_turn(tmp_path, monkeypatch):
    question = base64.b64encode(msgspec.msgpack.encode(["price", [1], {}])).decode()
    resting = []

    async def rest(self, min_seconds):
        resting.append(None)
        await asyncio.sleep(10 * held_reads.CROWDED_SECONDS)

    monkeypatch.setattr(watch_budget.Budget, "rest", rest)

    async def scenario(shop, client, post):
        local = shop.watch(Lots.price, 2)
        await anext(local)
        [task] = await waiting(shop, local)
        await until(lambda: resting)
        _, body, _ = await post({"poll": {"queries": [[question, ""]], "hold_seconds": 5}})
        assert body == b'{"0":"AA=="}'
        task.cancel()

    served(tmp_path, scenario)


def test_query_that_keeps_raising_runs_only_in_passes(tmp_path, monkeypatch):
    monkeypatch.setattr("clusterconsensus.calls.watch.ERROR_PAUSE_SECONDS", 0.001)
    reads = []
    run_query = held_reads.HeldReads._run
    monkeypatch.setattr(held_reads.HeldReads, "_run", lambda *a: reads.append(1) or run_query(*a))

    async def scenario(shop, client, post):
        watch = client.watch(Lots.listed, -1)
        await anext(watch)
        await shop.call(Lots.bid, -1)
        for _ in range(3):
            with pytest.raises(ClosedError, match=r"^the lot is closed$"):
                await anext(watch)
        request = {"question": ["listed", [-1], {}]}
        assert await post(request, b"[0]") == await post(request)
        assert len(reads) == 1

    served(tmp_path, scenario)


def test_watch_with_its_own_request_resumes_by_an_ordinary_read(tmp_path, monkeypatch):
    monkeypatch.setattr("clusterconsensus.calls.watch.ERROR_PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(polls.WatchRequests, "is_one_at_a_time", lambda self: True)

    async def scenario(shop, client, post):
        await shop.call(Lots.bid, -1)
        watch = client.watch(Lots.listed, -1)
        for count in (1, 2):
            with pytest.raises(ClosedError):
                await anext(watch)
            assert RUNS["listed"] == count

    served(tmp_path, scenario)

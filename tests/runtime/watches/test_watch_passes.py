"""The passes, the budget and the sharing of a member's watches, in virtual time."""

import asyncio
import contextlib
import contextvars
import enum
import gc
import itertools
import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from clusterconsensus import ReadFailedError
from clusterconsensus.runtime.watches import watch_budget, watched_queries
from clusterconsensus.runtime.watches.watched_queries import WatchedQueries
from clusterconsensus.runtime.watches.watchers import Waiter, Watchers, nothing
from tests.support import virtual_time


class Member:
    """Stands for a participant whose state is a dict. Queries can use up its CPU time."""

    def __init__(self):
        self.state = {}
        self.runs = Counter()
        self.cpu_seconds = 0.0
        self.barriers = 0
        self.on_barrier = lambda: None
        self.round_trip_seconds = 0.0
        environment = SimpleNamespace(cpu_seconds=lambda: self.cpu_seconds, chance=random.Random(1))
        self.driver = SimpleNamespace(
            serving=True,
            reads=SimpleNamespace(progress_listeners=[]),
            repairer=SimpleNamespace(repairs=0),
            parts=SimpleNamespace(
                applier=SimpleNamespace(applied=0, is_between_entries=True), environment=environment
            ),
        )
        self.watchers = Watchers(lambda: self.driver, self.read)
        self.tasks = []

    async def read(self, query, **options):
        if self.round_trip_seconds and options.get("consistency") != "local":
            await asyncio.sleep(self.round_trip_seconds)
        if query is nothing:
            self.barriers += 1
            self.on_barrier()
        before = self.cpu_seconds
        result = query(self)
        if self.cpu_seconds > before:  # virtual time does not pass by itself
            await asyncio.sleep(self.cpu_seconds - before)
        return result

    def change(self, *, is_repair=False, **items):
        self.state.update(items)
        self.driver.repairer.repairs += is_repair
        self.driver.parts.applier.applied += not is_repair
        for listener in self.driver.reads.progress_listeners:
            listener()

    def watch(self, query, *arguments):
        return self.watchers.watch(query, arguments, {}, None)

    def follow(self, query, *arguments):
        """Return the list to which a new watch adds its results and errors."""
        seen = []

        async def follow():
            watch = self.watch(query, *arguments)
            while True:
                try:
                    seen.append(await anext(watch))
                except Exception as error:
                    seen.append(error)

        self.tasks.append(asyncio.create_task(follow()))
        return seen


def get(member, key="x", tag=0, seconds=0.0):
    member.runs[key, tag] += 1
    member.cpu_seconds += seconds
    return member.state.get(key, 0)


def with_member(scenario):
    def test():
        async def main():
            member = Member()
            await scenario(member)
            for task in member.tasks:
                task.cancel()
            await member.watchers.aclose()

        virtual_time.run(main())

    test.__name__ = scenario.__name__
    return test


@pytest.mark.essential
@with_member
async def test_identical_watches_share_a_run_and_an_idle_state_runs_none(member):
    seen = [member.follow(get) for _ in range(50)]
    await asyncio.sleep(1)
    assert member.barriers == 50  # one before each wait
    member.barriers = 0
    await asyncio.sleep(60)
    assert member.runs.total() == 50  # the first results
    assert 10 <= member.barriers <= 20
    member.change(x=1)
    await asyncio.sleep(60)
    assert member.runs.total() == 51
    assert seen == [[0, 1]] * 50


@pytest.mark.essential
@with_member
async def test_slow_queries_of_a_busy_state_get_a_tenth_of_the_time_and_none_starves(member):
    seen = [member.follow(get, "x", tag, 0.05) for tag in range(20)]
    await asyncio.sleep(30)
    member.cpu_seconds = 0.0
    for value in range(1, 201):
        member.change(x=value)
        await asyncio.sleep(0.5)
    assert 9 <= member.cpu_seconds <= 10.5
    assert min(map(len, seen)) >= 9
    await asyncio.sleep(20)
    assert all(each == sorted({*each, 200}) for each in seen)


@with_member
async def test_first_result_does_not_wait_for_the_rest_after_a_slow_query(member):
    member.follow(get, "x", 0, 0.4)
    await asyncio.sleep(1)
    member.change(x=1)
    await asyncio.sleep(0.5)
    began = virtual_time.now()
    assert await anext(member.watch(get, "x", 1)) == 1
    assert virtual_time.now() - began < 0.01


@with_member
async def test_single_change_reaches_a_cheap_watch_before_the_rest_after_a_slow_one(member):
    seen = [member.follow(get, "x", 0, 0.2), member.follow(get, "x", 1)]
    await asyncio.sleep(1)
    member.change(x=1)
    await asyncio.sleep(0.21)
    assert seen == [[0, 1], [0, 1]]


@with_member
async def test_requests_that_end_before_their_turn_do_not_starve(member):
    queries = [member.watchers.queries.local(get, ("x", tag, 0.1), {}) for tag in range(20)]

    async def client(query):
        while True:
            waiter = Waiter([(query, query.digest)], 0.0)
            asyncio.get_running_loop().call_later(3, waiter.wake)
            await member.watchers.wait(waiter)

    member.tasks += [asyncio.create_task(client(query)) for query in queries]
    for _ in range(60):
        member.change()
        await asyncio.sleep(1)
    assert min(member.runs["x", tag] for tag in range(20)) >= 2


@with_member
async def test_poll_of_slow_queries_returns_early_and_begins_with_the_most_outdated(member):
    queries = [member.watchers.queries.local(get, ("x", tag, 0.1), {}) for tag in range(20)]
    answered = []
    while len(answered) < 20:
        member.change(x=len(answered))
        waiter = Waiter([(query, query.digest or "") for query in queries], 0.0)
        await member.watchers.wait(waiter)
        assert 0 < len(waiter.found) < 20
        answered += waiter.found
    assert sorted(answered[:20]) == list(range(20))


@with_member
async def test_identical_watches_get_their_own_copies(member):
    member.change(x=[0])
    watches = [member.watch(get) for _ in range(3)]
    for watch in watches:
        (await anext(watch)).append("mine")
    tasks = [asyncio.ensure_future(anext(watch)) for watch in watches[:2]]
    await asyncio.sleep(1)
    member.change(x=[1])
    for task in tasks:
        assert await task == [1]
        task.result().append("mine")
    assert await anext(watches[2]) == member.state["x"] == [1]


@with_member
async def test_slow_consumer_gets_the_latest_result_and_delays_nobody(member):
    slow = member.watch(get)
    assert await anext(slow) == 0
    seen = [member.follow(get) for _ in range(2)]
    for value in (1, 2):
        await asyncio.sleep(1)
        member.change(x=value)
    assert seen == [[0, 1]] * 2
    assert await anext(slow) == 2


@with_member
async def test_raising_query_gives_each_watch_its_own_error_and_spares_the_others(member):
    def inverse(member):
        return 1 / (1 - member.state.get("x", 0))

    raising = [member.follow(inverse) for _ in range(2)]
    other = member.follow(get)
    await asyncio.sleep(1)
    member.change(x=1)
    await asyncio.sleep(0.5)
    assert [type(each[1]) for each in raising] == [ZeroDivisionError] * 2
    assert raising[0][1] is not raising[1][1]
    member.change(x=0)
    await asyncio.sleep(1)
    assert [each[2:] for each in raising] == [[1.0]] * 2
    assert other == [0, 1, 0]


@with_member
async def test_repair_at_the_same_sequence_is_a_change(member):
    seen = member.follow(get)
    await asyncio.sleep(1)
    member.change(x=1, is_repair=True)
    await asyncio.sleep(1)
    assert seen == [0, 1]


@with_member
async def test_result_of_a_copy_that_its_barrier_finds_diverged_is_not_delivered(member):
    def repair():
        member.on_barrier = lambda: None
        member.change(x="right", is_repair=True)

    seen = member.follow(get)
    await asyncio.sleep(1)
    member.on_barrier = repair
    member.change(x="wrong")
    await asyncio.sleep(1)
    assert seen == [0, "right"]


@with_member
async def test_idle_watches_notice_a_lost_majority_although_others_keep_arriving(member):
    def fail():
        raise ReadFailedError("no master")

    seen = member.follow(get)
    await asyncio.sleep(0.1)
    member.on_barrier = fail
    for tag in range(50):
        member.follow(get, "x", tag)
        await asyncio.sleep(0.1)
    assert type(seen[1]) is ReadFailedError


def test_results_beyond_the_memory_limit_are_not_kept_and_still_arrive(monkeypatch):
    monkeypatch.setattr(watched_queries, "MAX_KEPT_BYTES", 150)

    @with_member
    async def scenario(member):
        seen = [member.follow(get, "x", tag // 2) for tag in range(6)]
        await asyncio.sleep(1)
        member.change(x="x" * 100)
        await asyncio.sleep(60)
        assert seen == [[0, "x" * 100]] * 6
        assert sum(bool(each.kept) for each in member.watchers.queries.by_key.values()) == 1
        assert member.runs.total() == 6 + 5

    scenario()


@pytest.mark.slow
@with_member
async def test_queries_are_forgotten_with_their_watches_and_clients(member):
    watchers = member.watchers
    watchers.retain([watchers.queries.local(get, ("of a client",), {})])
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(3):
            async for _ in member.watch(get):
                assert len(watchers.queries.by_key) == 2
    await asyncio.sleep(10)
    gc.collect()
    assert not watchers.queries.by_key
    assert not [task for task in asyncio.all_tasks() if task.get_name() == "watches"]


class Colour(enum.IntEnum):
    RED = 1


def test_only_interchangeable_queries_are_shared():
    def constant():
        return lambda state: state

    def closure(value):
        return lambda state: value

    queries = WatchedQueries()
    values = [1, True, 1.0, 0.0, -0.0, "1", b"1", Colour.RED, (1,), (True,), None]
    found = [queries.local(get, [value], {}) for value in values]
    assert len(set(found)) == len(values)
    assert found == [queries.local(get, [value], {}) for value in values]
    assert queries.local(get, [], {"key": 1}) not in (found[0], queries.local(get, [], {"tag": 1}))
    for mutable in ([1], ([1],), {1: 1}, object()):
        assert queries.local(get, [mutable], {}) is not queries.local(get, [mutable], {})
    assert queries.local(constant(), [], {}) is queries.local(constant(), [], {})
    assert queries.local(closure(1), [], {}) is not queries.local(closure(2), [], {})
    unhashable = type("Query", (), {"__call__": get, "__hash__": None})()
    assert queries.local(unhashable, [], {})


def start_polling(member, queries):
    """Poll as a client does, and return the number of results for each query."""
    known = dict.fromkeys(queries, "unknown")
    results = Counter()

    async def client():
        while True:
            waiter = Waiter(list(known.items()), 0.0)
            timer = asyncio.get_running_loop().call_later(5, waiter.wake)
            await member.watchers.wait(waiter)
            timer.cancel()
            for index, result in waiter.found.items():
                query = waiter.known[index][0]
                del known[query]
                known[query] = getattr(result, "digest", "unknown")
                results[query] += 1

    member.tasks.append(asyncio.create_task(client()))
    return results


async def keep_changing(member, seconds):
    for value in range(seconds):
        member.change(x=value)
        await asyncio.sleep(1)


@with_member
async def test_clients_that_share_slow_queries_each_get_all_of_them(member):
    queries = [member.watchers.queries.local(get, ("x", tag, 0.1), {}) for tag in range(12)]
    clients = [start_polling(member, queries) for _ in range(2)]
    await keep_changing(member, 240)
    assert min(results[query] for results in clients for query in queries) >= 3


@with_member
async def test_query_that_another_client_watches_does_not_starve_among_slow_ones(member):
    shared = member.watchers.queries.local(get, (), {})
    slow = [member.watchers.queries.local(get, ("x", tag, 0.1), {}) for tag in range(12)]
    results = start_polling(member, [*slow, shared])
    start_polling(member, [shared])
    await keep_changing(member, 60)
    assert min(results[query] for query in [*slow, shared]) >= 3


@with_member
async def test_shared_queries_do_not_starve_the_other_queries_of_their_poll(member):
    shared = [member.watchers.queries.local(get, ("x", tag, 0.1), {}) for tag in range(8)]
    own = member.watchers.queries.local(get, (), {})
    results = start_polling(member, [*shared, own])
    for value in range(400):
        member.change(x=value)
        for query in shared:
            await member.watchers.run(query)
    assert min(results[query] for query in [*shared, own]) >= 3


@with_member
async def test_request_does_not_starve_in_long_passes_while_new_watches_read_its_query(member):
    for tag in range(15):
        member.follow(get, "x", tag, 0.1)
    popular = member.watchers.queries.local(get, (), {})
    await asyncio.sleep(2)
    results = start_polling(member, [popular])
    for value in range(120):
        member.change(x=value)
        await member.watchers.run(popular)
        await asyncio.sleep(1)
    assert results[popular] >= 5


@with_member
async def test_watch_notices_a_lost_majority_during_a_long_pass(member):
    def fail():
        raise ReadFailedError("no master")

    seen = [member.follow(get, "y", tag, 0.1) for tag in range(30)]
    await asyncio.sleep(1)
    member.change()
    member.on_barrier = fail
    await asyncio.sleep(5)
    assert {type(each[-1]) for each in seen} == {ReadFailedError}


def refuse(member, tag, seconds):
    if get(member, "x", tag, seconds):
        raise KeyError(tag)


@pytest.mark.essential
@with_member
async def test_queries_that_keep_raising_stay_within_the_budget(member):
    seen = [member.follow(refuse, tag // 2, 0.05) for tag in range(20)]
    healthy = member.follow(get)
    await asyncio.sleep(10)
    member.cpu_seconds = 0.0
    member.change(x=1)
    await asyncio.sleep(40)
    assert member.cpu_seconds <= 4.5
    assert all(len(each) > 3 and type(each[-1]) is KeyError for each in seen)
    member.change(x=0)
    await asyncio.sleep(10)
    assert healthy == [0, 1, 0]
    assert [each[-1] for each in seen] == [None] * 20


@with_member
async def test_query_that_raises_from_the_start_stays_within_the_budget(member):
    member.change(x=1)
    seen = [member.follow(refuse, tag, 0.05) for tag in range(10)]
    await asyncio.sleep(20)
    assert member.cpu_seconds <= 3
    assert min(map(len, seen)) >= 3


@with_member
async def test_query_that_has_raised_once_recovers_without_a_change(member):
    member.state["x"] = 1
    seen = member.follow(refuse, 0, 0.0)
    await asyncio.sleep(2.5)
    member.state["x"] = 0  # as for a database that was locked
    await asyncio.sleep(1)
    assert list(map(type, seen)) == [KeyError] * 3 + [type(None)]


class LimitError(Exception):
    def __init__(self, limit):
        super().__init__(f"above {limit}")


class RangeError(Exception):
    def __init__(self, low, high):
        super().__init__(f"outside {low} to {high}")


@with_member
async def test_shared_error_keeps_its_text_and_its_cause(member):
    def check(member, error_type, *arguments):
        if member.state:
            raise error_type(*arguments) from KeyError()

    seen = [member.follow(check, LimitError, 1), member.follow(check, RangeError, 1, 2)]
    await asyncio.sleep(1)
    member.change(x=1)
    await asyncio.sleep(0.5)
    assert [str(each[1]) for each in seen] == ["above 1", "outside 1 to 2"]
    assert [type(each[1].__cause__) for each in seen] == [KeyError] * 2


TENANT = contextvars.ContextVar("structlog_tenant")


def get_for_tenant(member):
    return get(member, TENANT.get(), seconds=0.001)


@pytest.mark.essential
@with_member
async def test_watches_keep_their_context_and_share_runs_only_within_it(member):
    seen = []
    for tenant in ["x", "y", "y", "y"]:
        TENANT.set(tenant)
        seen.append(member.follow(get_for_tenant))
    await asyncio.sleep(1)
    member.runs.clear()
    member.change(x=1, y=2)
    await asyncio.sleep(1)
    assert seen == [[0, 1], [0, 2], [0, 2], [0, 2]]
    assert member.runs.total() == 2


@with_member
async def test_overridden_read_keeps_the_context_of_its_watch_when_it_suspends(member):
    async def read(query, **options):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await asyncio.sleep(1)
        TENANT.get()
        await asyncio.sleep(0)
        TENANT.get()
        return await member.read(query, **options)

    member.watchers = Watchers(lambda: member.driver, read)
    TENANT.set("x")
    seen = member.follow(get)
    await asyncio.sleep(10)
    member.change(x=1)
    await asyncio.sleep(1)
    assert seen == [0, 1]


async def heartbeats(watch, seconds, count):
    """Return the results of waits that each time out after some seconds."""
    seen = []
    for _ in range(count):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                seen.append(await anext(watch))
    return seen


async def change_constantly(member):
    for value in itertools.count():
        member.change(x=value, y=-value)
        await asyncio.sleep(0.1)


@pytest.mark.essential
@with_member
async def test_watch_of_a_busy_state_updates_if_its_waits_are_shorter_than_two_reads(member):
    member.round_trip_seconds = 0.4
    member.tasks.append(asyncio.create_task(change_constantly(member)))
    for seconds in (0.45, 0.6, 0.79):
        seen = await heartbeats(member.watch(get), seconds, 10)
        assert len(seen) >= 5
        assert seen == sorted(set(seen))


@with_member
async def test_heartbeats_of_an_idle_watch_run_no_query(member):
    member.round_trip_seconds = 0.4
    watch = member.watch(get)
    assert await heartbeats(watch, 0.6, 20) == [0]
    assert member.runs.total() == 1
    member.change(x=1)
    assert await heartbeats(watch, 0.6, 1) == [1]


@with_member
async def test_read_after_a_cancelled_wait_does_not_repeat_a_result(member):
    member.round_trip_seconds = 0.4
    watch = member.watch(get)
    assert await anext(watch) == 0
    asyncio.get_running_loop().call_later(0.5, partial(member.change, x=1))
    assert await heartbeats(watch, 0.6, 1) == []
    member.change(x=0)
    assert await heartbeats(watch, 0.6, 5) == []


@pytest.mark.essential
@with_member
async def test_caller_with_another_context_cannot_give_its_result_to_a_shared_query(member):
    member.round_trip_seconds = 0.4
    TENANT.set("x")
    others = [member.follow(get_for_tenant) for _ in range(2)]
    watch = member.watch(get_for_tenant)
    seen = [await anext(watch)]
    member.tasks.append(asyncio.create_task(change_constantly(member)))
    TENANT.set("y")
    seen += await heartbeats(watch, 0.6, 10)
    assert all(len(each) > 3 and min(each) == 0 for each in [seen, *others])


@with_member
async def test_watch_takes_the_context_of_its_first_result_instead_of_a_cancelled_wait(member):
    member.round_trip_seconds = 0.4
    member.change(x=1, y=2)
    watch = member.watch(get_for_tenant)
    TENANT.set("x")
    assert await heartbeats(watch, 0.1, 1) == []
    TENANT.set("y")
    assert await anext(watch) == 2


@pytest.mark.essential
@with_member
async def test_value_that_is_applied_during_the_first_barrier_gets_a_second_one(member):
    def diverge():
        member.on_barrier = repair
        member.change(x="wrong")

    def repair():
        member.on_barrier = lambda: None
        member.change(x="right", is_repair=True)

    watch = member.watch(get)
    assert await anext(watch) == 0
    member.on_barrier = diverge
    assert await anext(watch) == "right"


@pytest.mark.essential
@with_member
async def test_value_of_a_partly_applied_entry_gets_a_second_barrier(member):
    applier = member.driver.parts.applier

    def begin_entry():
        member.on_barrier = repair
        member.state["x"] = "wrong"
        applier.is_between_entries = False

    def repair():
        member.on_barrier = lambda: None
        applier.is_between_entries = True
        member.change(x="right", is_repair=True)

    watch = member.watch(get)
    assert await anext(watch) == 0
    member.change()
    member.on_barrier = begin_entry
    assert await anext(watch) == "right"


@pytest.mark.essential
@with_member
async def test_results_out_of_turn_stay_within_the_budget(member):
    async def follow(delay):
        await asyncio.sleep(delay)
        return await heartbeats(member.watch(get, "x", 0, 0.02), 0.6, 70)

    member.round_trip_seconds = 0.4
    member.tasks.append(asyncio.create_task(change_constantly(member)))
    followers = asyncio.gather(*(follow(number / 10) for number in range(12)))
    await asyncio.sleep(5)
    member.cpu_seconds = 0.0
    await asyncio.sleep(30)
    assert member.cpu_seconds <= 3.5
    assert min(map(len, await followers)) >= 3


@pytest.mark.essential
@with_member
async def test_change_during_a_pass_reaches_a_watch_that_has_had_its_turn(member):
    seen = member.follow(get)
    member.follow(get, "slow", 0, 0.05)
    await asyncio.sleep(10)
    member.change()
    await asyncio.sleep(0.01)
    member.change(x=1)
    await asyncio.sleep(60)
    assert seen == [0, 1]


REQUEST = contextvars.ContextVar("request")


@pytest.mark.essential
@with_member
async def test_no_query_and_no_request_starves_if_each_request_has_its_own_context(member):
    async def client(tags, hold_seconds):
        while True:
            REQUEST.set(object())
            queries = [member.watchers.queries.local(get, ("x", tag, 0.03), {}) for tag in tags]
            waiter = Waiter([(query, idle_digest) for query in queries], 0.0)
            asyncio.get_running_loop().call_later(hold_seconds, waiter.wake)
            await member.watchers.wait(waiter)

    idle_digest = (await member.watchers.run(member.watchers.queries.local(get, (), {}))).digest
    clients = [client(range(1, 40), 5), client(range(40, 80), 5), client([80], 5)]
    member.tasks += map(asyncio.create_task, clients)
    without_id = start_polling(member, [member.watchers.queries.local(get, ("y",), {})])
    for value in range(60):
        member.change(y=value)
        await asyncio.sleep(5)
    assert [tag for tag in range(81) if not member.runs["x", tag]] == []
    assert without_id.total() >= 10


@pytest.mark.essential
@with_member
async def test_watches_with_a_heartbeat_get_results_in_turn(member):
    async def follow(watch, seen):
        while True:
            seen += await heartbeats(watch, 1, 1)

    copy = watched_queries.LocalQuery.copy

    def slow_copy(query, result):
        member.cpu_seconds += 0.031
        return copy(query, result)

    results = [[] for _ in range(40)]
    member.tasks += [asyncio.create_task(follow(member.watch(get), seen)) for seen in results]
    await asyncio.sleep(0.5)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watched_queries.LocalQuery, "copy", slow_copy)
        patch.setattr(watch_budget, "SLICE_SECONDS", 0)  # virtual time does not pass by itself
        member.tasks.append(asyncio.create_task(change_constantly(member)))
        await asyncio.sleep(25)  # the budget suffices for two rounds
    counts = [len(seen) for seen in results]
    assert min(counts) >= 2


@pytest.mark.essential
@with_member
async def test_no_run_knows_the_task_of_a_caller(member):
    users = {}
    known = Counter()

    loop = asyncio.get_running_loop()
    create_plain_task = loop.create_task

    def create_task(work, **options):
        """Let a task inherit its parent's user, as a task factory can."""
        task = create_plain_task(work, **options)
        users[task] = users.get(asyncio.current_task())
        return task

    def statement(member):
        known[users.get(asyncio.current_task())] += 1
        if member.state.pop("is_unreadable", False):
            raise ReadFailedError("the next run is outside a pass")
        return member.state.get("x")

    users[asyncio.current_task()] = "ada"
    loop.create_task = create_task
    member.round_trip_seconds = 0.4
    member.tasks.append(asyncio.create_task(change_constantly(member)))
    watch = member.watch(statement)
    assert len(await heartbeats(watch, 0.6, 10)) >= 5  # some results are out of turn
    await anext(watch)
    member.change(is_unreadable=True)
    await anext(watch)
    assert list(known) == [None]


@with_member
async def test_cancelled_first_read_runs_no_query_later(member):
    member.round_trip_seconds = 0.4
    assert await heartbeats(member.watch(get), 0.1, 1) == []
    await asyncio.sleep(1)
    assert not member.runs

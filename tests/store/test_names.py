"""Recipes stay apart whatever their names are, and the listings report each under its own name."""

import asyncio
import contextlib
from functools import reduce

import pytest

from clusterconsensus.calls.listings import display
from clusterconsensus.state import Context, hooks_of
from clusterconsensus.store import InvalidOperationError, WaitTimeoutError
from clusterconsensus.store.member.evictions import Evictions
from clusterconsensus.store.model.atomic_operations import Append, CacheAction, CacheWrite, Enqueue
from clusterconsensus.store.model.layout import waiter_name
from clusterconsensus.store.model.schedule_record import runners_prefix
from clusterconsensus.store.recipes.breaking import break_lock
from tests.store.states import reloaded
from tests.store.virtual import EPOCH, in_virtual_time, inspector, started, stop
from tests.support.names import LAYOUT_WORDS, SEEDS, byte_names, names

pytestmark = [pytest.mark.search, pytest.mark.parametrize("seed", SEEDS)]

"""Recipes use transactions at the first, and operations of their own at the second."""

QUEUE_PARTS = {b"entries", b"claims", b"tries", b"dead"}
LOCKS = {
    "lock": lambda store, name: store.lock(name, ttl=1000),
    "semaphore": lambda store, name: store.semaphore(name, 1, ttl=1000),
    "rwlock": lambda store, name: store.write_lock(name, ttl=1000),
    "election": lambda store, name: store.election(name, ttl=1000).lead(name),
}


async def listed(cluster, section, **options):
    """Return the rows of all pages, which are short so that cursors point at many names."""
    rows, cursor = [], ""
    while True:
        page = await inspector(cluster).page(section, cursor=cursor, limit=2, **options)
        rows += page.rows
        if not (cursor := page.next):
            return rows


def queue_names(seed):
    found = [*byte_names(seed), *QUEUE_PARTS, b"entries/x", b"x/entries2", b"x/due"]
    return sorted({name for name in found if not QUEUE_PARTS.intersection(name.split(b"/")[1:])})


async def take(queue):
    with contextlib.suppress(WaitTimeoutError):
        async with queue.take(timeout=0) as entry:
            return entry.value


async def fail(queue):
    with contextlib.suppress(KeyError):
        async with queue.take(timeout=0):
            raise KeyError


@pytest.mark.sample(1, "seed")
@pytest.mark.parametrize("kind", LOCKS)
@in_virtual_time
async def test_locks_exclude_only_their_own_name(cluster, seed, kind):
    store, every = cluster.process(), byte_names(seed)
    holders = [LOCKS[kind](store, name) for name in every]
    for holder in holders:
        assert await holder.acquire(timeout=0)
    other = cluster.process()
    waiters = [LOCKS[kind](other, name) for name in every]
    tasks = [await started(waiter.acquire()) for waiter in waiters]
    section = "leaders" if kind == "election" else "locks"
    for prefix in (b"", *every[:4]):
        rows = await listed(cluster, section, prefix=prefix)
        assert sorted((row.name, row.holder_count, row.waiter_count) for row in rows) == sorted(
            (display(name), 1, 1) for name in every if name.startswith(prefix)
        )
    for number, (name, holder, waiter) in enumerate(zip(every, holders, waiters, strict=True)):
        assert [each.key for each in await holder.describe() if each.holds] == [holder.key]
        assert len(await holder.contenders()) == 2
        assert not tasks[number].done()
        await holder.release()
        assert await asyncio.wait_for(tasks[number], 1)
        assert (await break_lock(store, kind, name))[1] == waiter.token
        assert await holder.contenders() == []


@pytest.mark.slow
@in_virtual_time
async def test_long_wait_queues_do_not_count_the_waiters_of_other_names(cluster, seed):
    """A member indexes these, and again when it loads a snapshot."""
    store, every = cluster.process(), sorted(byte_names(seed), key=len, reverse=True)
    for name in every:
        assert await store.write_lock(name + b"/inner", ttl=1000).acquire(timeout=0)
    for name in every[-3:]:
        readers = [store.read_lock(name, ttl=1000).acquire(timeout=0) for _ in range(20)]
        assert all(await asyncio.gather(*readers))
    cluster.state = reloaded(cluster.state)
    for name in every:
        assert await store.read_lock(name, ttl=1000).acquire(timeout=0)


@pytest.mark.sample(1, "seed")
@in_virtual_time
async def test_elections_report_only_their_own_leader(cluster, seed):
    store, every = cluster.process(), byte_names(seed)
    for name in every:
        election = store.election(name, ttl=1000)
        async with contextlib.aclosing(election.observe()) as leaders:
            assert (await election.leader(), await anext(leaders)) == (None, None)
            assert await election.lead(name).acquire(timeout=0)
            assert await anext(leaders) == name
    assert [await store.election(name).leader() for name in every] == every


@in_virtual_time
async def test_counters_are_separate(cluster, seed):
    store = cluster.process()
    counters = [store.counter(name, ttl=500) for name in byte_names(seed)]
    for amount, counter in enumerate(counters, 1):
        assert await counter.add(amount) == amount
    for amount, counter in enumerate(counters, 1):
        assert await counter.value() == amount
        await counter.reset()
        assert (await counter.value(), await counter.seconds_left()) == (0, 0)


@pytest.mark.slow
@in_virtual_time
async def test_queues_deliver_only_their_own_entries(cluster, seed):
    store = cluster.process()
    queues = {name: store.queue(name, max_tries=1, ttl=1000) for name in queue_names(seed)}
    ids = {}
    for name, queue in queues.items():
        ids[name] = [await queue.put(name + part) for part in (b"-dead", b"-first", b"-second")]
        await queue.put(name + b"-late", delay=100)
        await fail(queue)
    cluster.state = reloaded(cluster.state)
    for prefix in (b"", *list(queues)[1:12:3]):
        rows = await listed(cluster, "queues", prefix=prefix)
        assert sorted(
            (row.name, row.ready + row.taken + row.delayed, row.dead) for row in rows
        ) == [*sorted((display(name), 3, 1) for name in queues if name.startswith(prefix))]
    for name, queue in queues.items():
        dead, _, second = ids[name]
        assert (await queue.size(), await queue.dead()) == (3, [name + b"-dead"])
        assert [letter.id for letter in await queue.dead_letters()] == [dead]
        assert [row.name for row in await listed(cluster, "dead-letters", queue=name)] == [dead]
        assert (await queue.status(dead), await queue.cancel(second)) == ("dead", True)
        assert (await take(queue), await take(queue)) == (name + b"-first", None)
        assert (await queue.revive(), await take(queue)) == (1, name + b"-dead")
    await asyncio.sleep(100)
    for name, queue in queues.items():
        assert await take(queue) == name + b"-late"


@pytest.mark.slow
@in_virtual_time
async def test_clearing_a_queue_leaves_the_others(cluster, seed):
    store = cluster.process()
    queues = [store.queue(name, max_tries=1) for name in queue_names(seed)]
    for queue in queues:
        for delay in (0, 0, 100):
            await queue.put("", delay=delay)
        await fail(queue)
    for queue in queues:
        assert (await queue.clear(), await queue.discard()) == (2, 1)
    assert (await store.range("queue/")).kvs == ()


@pytest.mark.sample(1, "seed")
@in_virtual_time
async def test_idle_consumers_are_woken_by_their_own_queue(cluster, seed):
    async def wait(name):
        async with cluster.process().queue(name, ttl=1000).take() as entry:
            return entry.value

    store, every = cluster.process(), queue_names(seed)[::-1]  # nested names wait longest
    tasks = {name: await started(wait(name)) for name in every}
    for name in reversed(every):
        await store.queue(name).put(name)
        assert await asyncio.wait_for(tasks[name], 0.5) == name


@in_virtual_time
async def test_names_that_reach_into_another_queue_or_cache_are_refused(cluster, seed):
    store = cluster.process()
    for name in queue_names(seed)[::4]:
        for inner in (name + b"/" + part + rest for part in QUEUE_PARTS for rest in (b"", b"/x")):
            with pytest.raises(ValueError, match="belong to another queue"):
                store.queue(inner)
        for part in (b"/entries", b"/claims", b"/entries/x", b"/claims/x"):
            with pytest.raises(InvalidOperationError):
                await store.change(Append(name + part, b""))
        with pytest.raises(InvalidOperationError):
            await store.change(
                CacheWrite(name + b"/", CacheAction.SET, ((b"k", b""),), None, 9, 999)
            )


@in_virtual_time
async def test_caches_keep_and_evict_only_their_own_entries(cluster, seed, caplog):
    store, every = cluster.process(), byte_names(seed)
    caches = {name: store.cache(name, max_entries=len(every), max_bytes=2**20) for name in every}
    for name, cache in caches.items():
        await cache.set({every[0]: b"oldest"})
        await cache.set({key: name + b"|" + key for key in every[1:]})
    cluster.state = reloaded(cluster.state)
    cluster.state.evictions = Evictions()
    for name, cache in caches.items():
        assert await cache.get([every[0]]) == {every[0]: b"oldest"}
        assert await cache.add(".caches/new", b"1")
        assert await cache.get(every) == {key: name + b"|" + key for key in every[1:]}
        assert await cache.increment(".caches/new") == 2
        await cache.clear()
        assert await cache.get(every) == {}
    assert (await store.range(".caches/")).kvs == ()
    warned = [each.args[0] for each in caplog.records if "began to evict" in each.msg]
    assert warned == [display(name.partition(b"://")[0]) for name in every]


@pytest.mark.slow
@in_virtual_time
async def test_schedules_claim_each_tick_separately(cluster, seed):
    async def run(name):
        async for tick in store.schedule(name, every=60, ttl=1000):
            ticks[name].append(tick.time.timestamp() - EPOCH)
            await asyncio.sleep(30)

    store, every = cluster.process(), byte_names(seed, 4)
    ticks = {name: [] for name in every}
    tasks = [await started(run(name)) for name in every]
    await asyncio.sleep(125)
    rows = await listed(cluster, "schedules")
    await stop(*tasks)
    assert ticks == {name: [60, 120] for name in every}
    assert [(row.name, row.state) for row in rows] == [
        (display(name), "running") for name in sorted(every)
    ]


@pytest.mark.essential
@in_virtual_time
async def test_clock_reset_keeps_the_delays_and_running_jobs_of_all_names(cluster, seed):
    async def run(name):
        async with store.schedule(name, every=60, ttl=1000).claim() as tick:
            await asyncio.sleep(30)
            return tick.held

    store, year = cluster.process(), 365 * 86_400
    cluster.epoch += year
    tasks = [await started(run(name)) for name in byte_names(seed, 0)]
    await asyncio.sleep(70)
    for lease, name in enumerate(byte_names(seed, 0), 1):  # runners that have read the wrong time
        await store.change(Enqueue(runners_prefix(name), waiter_name(lease), b"", lease, 1000))
    for name in queue_names(seed):
        await store.queue(name).put(name, delay=10)
    cluster.epoch -= year
    context = Context(0, 0, EPOCH + asyncio.get_running_loop().time(), 0)
    list(hooks_of(cluster.state).adjust_times(context, year))
    assert (await store.range("schedule/")).count == len(tasks)
    assert all(await asyncio.gather(*tasks))
    assert [await take(store.queue(name)) for name in queue_names(seed)] == queue_names(seed)


def nested(name, contents):
    """Return what a map or group contains: its own keys, and those of the names below it."""
    paths = {f"{owner}/{key}": value for (owner, key), value in contents.items()}
    return {
        path[len(name) + 1 :]: value for path, value in paths.items() if path.startswith(f"{name}/")
    }


def by_parts(make, name, *args, **options):
    """Return the map or group that has the keys of a name with slashes."""
    first, *further = name.split("/")
    return reduce(lambda whole, each: whole.part(each), further, make(first, *args, **options))


def pairs(seed):
    """Return names with keys, among them the words of the layout."""
    every = names(seed)
    keys = [*every, *LAYOUT_WORDS]
    return [(name, keys[(3 * i + j) % len(keys)]) for i, name in enumerate(every) for j in range(3)]


@pytest.mark.sample(1, "seed")
@in_virtual_time
async def test_maps_contain_exactly_the_keys_below_their_name(cluster, seed):
    store, contents = cluster.process(), {}
    mirrors = {
        name: await by_parts(store.map, name, int).mirror().refresh() for name in names(seed)
    }
    for number, (name, key) in enumerate(pairs(seed)):
        contents[name, key] = number
        await by_parts(store.map, name, int).set(key, number)
        assert await by_parts(store.map, name, int).get(key) == number
    for name, mirror in mirrors.items():
        expected = nested(name, contents)
        assert (
            await by_parts(store.map, name, int).items() == dict(await mirror.refresh()) == expected
        )
        async with contextlib.aclosing(by_parts(store.map, name, int).watch()) as changes:
            seen = [await anext(changes) for _ in expected]
            assert {change.key: change.value for change in seen} == expected
        await mirror.aclose()
    for name in sorted(mirrors, key=len):
        for key in nested(name, contents):
            await by_parts(store.map, name, int).delete(key)
    assert (await store.range("map/")).kvs == ()


@pytest.mark.sample(1, "seed")
@in_virtual_time
async def test_groups_contain_exactly_the_members_below_their_name(cluster, seed):
    store = cluster.process()
    unique = {f"{name}/{member}": (name, member) for name, member in pairs(seed)}
    contents = {pair: b"%d" % number for number, pair in enumerate(unique.values())}
    async with contextlib.AsyncExitStack() as stack:
        for (name, member), data in contents.items():
            await stack.enter_async_context(
                by_parts(store.group, name, ttl=1000).join(member, data)
            )
        for name in names(seed):
            async with contextlib.aclosing(by_parts(store.group, name).watch()) as changes:
                expected = nested(name, contents)
                assert (
                    await by_parts(store.group, name).members() == await anext(changes) == expected
                )


@in_virtual_time
async def test_barriers_block_only_their_own_waiters(cluster, seed):
    store = cluster.process()
    barriers = [store.barrier(name) for name in byte_names(seed)]
    for barrier in barriers:
        await barrier.wait(timeout=0)
        await barrier.raise_()
    tasks = [await started(barrier.wait()) for barrier in barriers]
    for barrier, task in zip(barriers, tasks, strict=True):
        await asyncio.sleep(0.1)
        assert not task.done()
        await barrier.lower()
        await asyncio.wait_for(task, 1)


@in_virtual_time
async def test_double_barriers_count_only_their_own_parties(cluster, seed):
    async def party(barrier, name):
        async with store.double_barrier(barrier, 2, name, ttl=1000):
            pass

    store, every = cluster.process(), [name for name in names(seed) if "/" not in name]
    first = [await started(party(name, f"{names(seed)[-i]}|{i}")) for i, name in enumerate(every)]
    for number, name in enumerate(every):
        assert not first[number].done()
        await asyncio.wait_for(asyncio.gather(party(name, f"{name}#{number}"), first[number]), 1)

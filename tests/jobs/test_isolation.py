"""An entry that kills its process buries no other, in virtual time."""

import asyncio
import contextlib
import contextvars
import itertools
from functools import partial

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Claim, Take
from clusterconsensus.store.model.operations import RevokeLease, SetQuota
from clusterconsensus.store.running import isolation
from clusterconsensus.store.running.isolation import WAIT_SECONDS, WINDOW_SECONDS, Isolation
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.jobs.suspects import Workers, empty, is_blamed, lose, now, suspect
from tests.store.virtual import hold, in_virtual_time, only_at_levels, started, stop
from tests.support.patience import PATIENCE
from tests.sync.helpers import until


@pytest.mark.slow
@pytest.mark.parametrize("form", ["run", "take", "jobs"])
@pytest.mark.parametrize(("processes", "max_tries"), [(1, 2), (3, 2), (2, 5), (1, 12)])
@in_virtual_time
async def test_only_the_entry_that_kills_its_process_is_buried(
    cluster, form, processes, max_tries, caplog
):
    workers, healthy = Workers(cluster, form, max_tries), [f"{2 + n / 10}" for n in range(12)]
    [letter] = await workers.empty(processes, a=["1!", *healthy[:6]], b=healthy[6:])
    assert (letter.value, letter.error) == (b"1!", "the consumer died or lost its lease")
    assert letter.tries == workers.runs[b"1!"] == max(3, max_tries)
    assert set(workers.runs) == {b"1!", *map(str.encode, healthy)}
    assert f"entry {letter.id} of queue 'a' is a dead letter" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("form", ["run", pytest.param("poll", marks=pytest.mark.slow), "tick"])
@pytest.mark.parametrize("max_tries", [2, pytest.param(8, marks=pytest.mark.slow)])
@pytest.mark.parametrize("entries", [("1!", "100"), ("100", "1!"), ("1!", "2!")])
@in_virtual_time
async def test_quick_culprit_is_found_beside_long_jobs_and_other_culprits(
    cluster, form, max_tries, entries
):
    workers = Workers(cluster, form, max_tries)
    letters = await workers.empty(a=entries, b=["3"] * 20)
    assert [each.value.decode() for each in letters] == [each for each in entries if "!" in each]
    assert all(workers.runs[each.value] <= max(4, max_tries) for each in letters)


@pytest.mark.slow
@pytest.mark.parametrize(
    "form", ["run", *(pytest.param(each, marks=pytest.mark.slow) for each in ("poll", "tick"))]
)
@in_virtual_time
async def test_slow_culprit_is_buried_after_a_bounded_number_of_deaths(cluster, form):
    workers = Workers(cluster, form)
    letters = await workers.empty(a=["50!"], b=["3"] * 300)
    assert [each.value for each in letters] == [b"50!"]
    assert workers.runs[b"50!"] == workers.max_tries + 4


@in_virtual_time
async def test_one_death_delays_nothing_and_costs_no_change(cluster):
    store = cluster.process()
    queue = store.queue("x", max_tries=2)
    for value in ("lost once", "long", "other"):
        await queue.put(value)
    await lose(cluster, 1)
    cluster.reset_counts()
    async with queue.take(timeout=0), queue.take(timeout=0), queue.take(timeout=0):
        assert [type(each) for each in cluster.changes] == [Take] * 3


@in_virtual_time
async def test_deaths_leave_all_tries_for_exceptions(cluster):
    queue, seen = await suspect(cluster, max_tries=2), []
    claim = queue.take()
    async with claim:
        claim.abandon()
    for _ in range(2):
        with contextlib.suppress(KeyError):
            async with queue.take() as entry:
                seen.append((entry.tries, entry.is_last_try))
                raise KeyError
    assert seen == [(3, False), (4, True)]
    assert await queue.dead() == [b"suspect"]


@pytest.mark.parametrize(("timeout", "waited"), [(None, WAIT_SECONDS), (1, 1), (0, 0)])
@pytest.mark.parametrize("losses", [2, 3, 20])
@in_virtual_time
async def test_suspect_starts_beside_a_long_job_after_a_fixed_wait(
    cluster, losses, timeout, waited
):
    queue = await suspect(cluster, losses)
    other = cluster.processes[0].queue("long")
    await other.put("long")
    long, began = await started(hold(other.take())), now()
    async with queue.take(timeout=timeout) as entry:
        assert entry.tries == losses + 1
        assert now() - began == pytest.approx(waited, abs=0.5)
        assert await is_blamed(cluster, entry) == (losses > 2)
    await stop(long)


@in_virtual_time
async def test_consumer_that_cancels_its_waits_gets_the_suspect(cluster):
    queue, other = await suspect(cluster), cluster.processes[0].queue("long")
    await other.put("long")
    long = await started(hold(other.take()))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(hold(queue.take(), 0), 1)
    await asyncio.wait_for(hold(queue.take(), 0), 1)
    assert not await queue.size()
    await stop(long)


@pytest.mark.slow
@pytest.mark.parametrize("losses", [2, 3, 20])
@pytest.mark.parametrize("kind", ["queue", "schedule"])
@in_virtual_time
async def test_polling_work_waits_one_window_including_the_wait_of_the_suspect(
    cluster, kind, losses
):
    queue, store = await suspect(cluster, losses), cluster.processes[0]
    for _ in range(2):
        await store.queue("y").put("other")
    tasks = [await started(hold(store.queue("y").take(), WAIT_SECONDS - 1))]
    began, schedule = now(), store.schedule("y", every=0.5)
    tasks.append(await started(hold(queue.take())))
    while True:
        with contextlib.suppress(WaitTimeoutError):
            async with (store.queue("y").take if kind == "queue" else schedule.claim)(timeout=0):
                break
        await asyncio.sleep(0.2)
    assert WINDOW_SECONDS <= now() - began < 30
    await stop(*tasks)


@pytest.mark.parametrize("kind", ["queue", "schedule"])
@pytest.mark.parametrize("seconds", [10, 1000])
@in_virtual_time
async def test_other_work_waits_for_a_suspect_only_until_its_window_ends(cluster, kind, seconds):
    queue, store = await suspect(cluster, ttl=5, max_tries=2), cluster.processes[0]
    alone, began = await started(hold(queue.take(), seconds)), now()
    await store.queue("y").put("other")
    async with store.queue("y").take() if kind == "queue" else store.schedule("y", every=1).claim():
        assert now() - began == pytest.approx(min(seconds, WINDOW_SECONDS), abs=1.5)
    store.is_partitioned = True
    await asyncio.sleep(10)
    with contextlib.suppress(WaitTimeoutError):
        await hold(cluster.process().queue("x", max_tries=2).take(timeout=0), 0)
    assert not await cluster.process().queue("x").dead()
    await stop(alone)


@in_virtual_time
async def test_suspect_waits_for_a_running_tick(cluster):
    queue = await suspect(cluster)
    await started(hold(cluster.processes[0].schedule("y", every=0.05).claim(), 10))
    began = now()
    await hold(queue.take(), 0)
    assert now() - began == pytest.approx(10, abs=0.5)


@in_virtual_time
async def test_tick_whose_claim_had_begun_does_not_start_beside_a_suspect(cluster):
    queue, store = await suspect(cluster), cluster.processes[0]
    await started(hold(cluster.process().schedule("y", every=0.05).claim(), 5))
    runner = await started(hold(store.schedule("y", every=0.05).claim(), 0))
    async with queue.take():
        await asyncio.sleep(10)
        assert not runner.done()
    await runner


@in_virtual_time
async def test_other_work_starts_only_after_the_suspect_is_acknowledged(cluster):
    queue, store = await suspect(cluster), cluster.processes[0]
    alone = await started(hold(queue.take(), 1))
    store.response_seconds = 2
    await store.internals.singleton(Isolation).until_admitted()
    assert not cluster.state.leases
    await alone


@in_virtual_time
async def test_next_runner_names_the_tick_whose_process_died(cluster, caplog):
    dying, schedule = cluster.process(), cluster.process().schedule("y", every=0.05)
    await started(hold(dying.schedule("y", every=0.05).claim()))
    dying.is_partitioned = True
    ticks = []

    async def job(tick):
        ticks.append(tick)
        if len(ticks) == 3:
            await schedule.stop()

    await schedule.run(job)
    assert caplog.text.count("did not finish: it was interrupted, or its process died") == 1


@in_virtual_time
async def test_process_with_a_suspect_leaves_other_entries_to_other_processes(cluster):
    queue = await suspect(cluster)
    tasks = [await started(hold(queue.take())) for _ in range(5)]
    await queue.put("other")
    await asyncio.sleep(1)
    async with cluster.process().queue("x").take(timeout=2) as entry:
        assert (entry.value, entry.tries) == (b"other", 1)
    await stop(*tasks)


@in_virtual_time
async def test_cancelled_wait_of_a_suspect_lets_other_work_start(cluster):
    queue, other = await suspect(cluster), cluster.processes[0].queue("y")
    for value in "01":
        await other.put(value)
    running = await started(hold(other.take(), 5))
    await stop(await started(hold(queue.take())))
    await hold(other.take(timeout=1), 0)
    await running
    async with queue.take(timeout=0) as entry:
        assert entry.tries == 3


@pytest.mark.parametrize("timeout", [0, 1])
@in_virtual_time
async def test_tick_takes_a_suspect_without_waiting_for_itself(cluster, timeout):
    async def job(entry):
        seen.append((entry.value, round(now() - began)))

    queue, seen = await suspect(cluster), []
    await queue.put("behind")
    async with cluster.processes[0].schedule("y", every=1).claim():
        began = now()
        await asyncio.create_task(empty(queue, job, timeout))
    assert seen == [(b"suspect", 0), (b"behind", 0)]


@in_virtual_time
async def test_suspect_is_not_blamed_for_a_suspect_that_it_takes(cluster):
    outer, store = await suspect(cluster, ttl=5), cluster.processes[0]
    inner = store.queue("y", ttl=5)
    for value in ("culprit", "healthy"):
        await inner.put(value)
    await lose(cluster, name=b"y")

    async def job():
        async with outer.take(), inner.take(timeout=0):
            await hold(inner.take(timeout=0), 0)
            await asyncio.sleep(1000)

    running = await started(job())
    assert await inner.size() == 1
    store.is_partitioned = True
    await asyncio.sleep(10)
    outer, inner = (cluster.process().queue(name, max_tries=2) for name in "xy")
    for queue in (outer, inner):
        await empty(queue, lambda _: asyncio.sleep(0))
    assert (await outer.dead(), await inner.dead()) == ([], [b"culprit"])
    await stop(running)


@pytest.mark.parametrize("outer", ["block", "run", "jobs"])
def test_thread_takes_a_suspect_without_waiting_for_its_own_tick(outer, monkeypatch):
    def job(tick=None):
        with store.queue("x").take(timeout=PATIENCE) as entry:
            seen.append(entry.tries)
        schedule.stop()

    async def wait(*_):
        seen.append("waited")

    monkeypatch.setattr(isolation, "_wait", wait)
    with BlockingTemporaryStore() as store:
        schedule, seen = store.schedule("y", every=0.01), []
        store.queue("x").put("suspect")
        for lease in (7, 8):
            for change in (Take(b"x", 5, lease, 5, isolates=True), RevokeLease(lease)):
                bridge_of(store).call(partial(wrapped(store).change, change))
        if outer == "block":
            with schedule.claim():
                job()
        elif outer == "run":
            schedule.run(job)
        else:
            jobs = Jobs(store)
            jobs.schedule("y", every=0.01)(lambda: (job(), jobs.stop()))
            with jobs:
                until(lambda: seen)
    assert seen == [3]


@pytest.mark.essential
@pytest.mark.costly(2)
@pytest.mark.parametrize("kind", ["queue", "schedule"])
@pytest.mark.parametrize("seconds", [5, 1000])
@pytest.mark.parametrize("timeout", [None, 0])
@in_virtual_time
async def test_other_work_gets_half_of_the_time_between_suspects(cluster, kind, seconds, timeout):
    async def other(work):
        starts.append(now())
        await asyncio.sleep(0.99)

    async def consume():
        while True:
            await empty(queue, job, timeout)
            await asyncio.sleep(0.5)

    async def job(entry):
        suspects.append(now())
        await asyncio.sleep(seconds)

    store, leases, suspects = cluster.process(), range(7, 11), []
    queue = store.queue("x")
    for _ in leases:
        await queue.put("suspect")
    for _ in range(3):
        for lease in leases:
            await cluster.apply(Take(b"x", 5, lease, 5, isolates=True))
        for lease in leases:
            await cluster.apply(RevokeLease(lease))
    for _ in range(250):
        await store.queue("y").put("other")
    source, starts = store.queue("y") if kind == "queue" else store.schedule("y", every=1), [now()]
    loops = [
        asyncio.create_task(work) for work in (source.run(other), *(consume() for _ in leases))
    ]
    while len(suspects) < len(leases):  # noqa: ASYNC110
        await asyncio.sleep(1)
    await stop(*loops)
    assert max(b - a for a, b in itertools.pairwise([*starts, now()])) < 30
    assert len(starts) >= (suspects[-1] - suspects[0]) / 2


async def suspects_in(cluster, name, count, value):
    """Put entries that have lost two consumers each."""
    leases = range(7, 7 + count)
    for _ in leases:
        await cluster.processes[0].queue(name).put(value)
    for _ in range(2):
        for lease in leases:
            await cluster.apply(Take(name, 5, lease, 5, isolates=True))
        for lease in leases:
            await cluster.apply(RevokeLease(lease))


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [None, 0])
@pytest.mark.parametrize(("exports", "mails"), [(3, 2), (1, 4)])
@in_virtual_time
async def test_entries_behind_suspects_do_not_wait_for_their_turns(
    cluster, timeout, exports, mails
):
    async def job(entry):
        if entry.value == b"2":
            starts.append(now())
        else:
            tries.append(entry.tries)
        await asyncio.sleep(float(entry.value))

    async def consume(name):
        while True:
            await empty(store.queue(name), job, timeout)
            await asyncio.sleep(0.5)

    store, starts, tries = cluster.process(), [now()], []
    await suspects_in(cluster, b"exports", exports, "1000")
    await suspects_in(cluster, b"mails", mails, "0.1")
    for _ in range(150):
        await store.queue("mails").put("2")
    loops = [await started(consume(name)) for name in ["exports"] * exports + ["mails"]]
    while len(tries) < exports + mails:  # noqa: ASYNC110
        await asyncio.sleep(1)
    await stop(*loops)
    assert max(b - (a + 2) for a, b in itertools.pairwise([*starts, now()])) < 30
    assert 2 * len(starts) >= (now() - starts[0]) / 2
    assert tries == [3] * (exports + mails)


@pytest.mark.parametrize("end", ["death", "close", "nothing"])
@in_virtual_time
async def test_suspect_that_waits_for_its_turn_returns_without_another_try(cluster, end):
    store, other = cluster.process(), cluster.process().queue("y")
    for name in (b"x", b"y"):
        await suspects_in(cluster, name, 1, "suspect")
    alone = await started(hold(store.queue("x").take()))
    with pytest.raises(WaitTimeoutError):
        await hold(store.queue("y", ttl=5).take(timeout=1))
    store.is_partitioned = end == "death"
    if end == "close":
        await store.aclose()
    async with other.take(timeout=1 if end == "close" else WAIT_SECONDS) as entry:
        assert entry.tries == 3
    await stop(alone)


@pytest.mark.slow
@in_virtual_time
async def test_many_suspects_cost_few_changes_each(cluster):
    store, count = cluster.process(), 40
    await suspects_in(cluster, b"x", count, "suspect")
    cluster.reset_counts()
    await asyncio.gather(*(hold(store.queue("x").take(), 0.2) for _ in range(count)))
    assert len(cluster.changes) < 15 * count


@in_virtual_time
async def test_rare_polls_are_not_refused_in_one_window_after_another(cluster):
    store = cluster.process()
    await suspects_in(cluster, b"x", 3, "suspect")
    await store.queue("y").put("other")
    tasks = [await started(hold(store.queue("x").take())) for _ in range(3)]
    await asyncio.sleep(WINDOW_SECONDS - 1)
    with pytest.raises(WaitTimeoutError):
        await hold(store.queue("y").take(timeout=0), 0)
    await asyncio.sleep(20)
    await hold(store.queue("y").take(timeout=0), 0)
    await stop(*tasks)


@in_virtual_time
async def test_suspect_that_loses_its_lease_stops_waiting(cluster):
    queue, store = await suspect(cluster, ttl=3), cluster.processes[0]
    await store.queue("y").put("other")
    running, began = await started(hold(store.queue("y").take(), 10)), now()
    waiting = await started(hold(queue.take(), 0))
    [claim] = (await store.range(queue.claims)).kvs
    await cluster.apply(RevokeLease(claim.lease))
    await asyncio.gather(running, waiting)
    assert now() - began == pytest.approx(10, abs=0.5)


@in_virtual_time
async def test_culprit_is_buried_in_a_full_store(cluster):
    workers = Workers(cluster)
    await workers.store.queue("a").put("1!")
    await workers.store.put("ballast", bytes(2**20))
    await cluster.apply(SetQuota(2**20))
    assert len(await workers.empty()) == 1


@pytest.mark.parametrize("kind", [Claim, Take])
@pytest.mark.parametrize("max_tries", [1, 3])
@in_virtual_time
async def test_each_death_of_an_older_consumer_counts(cluster, kind, max_tries):
    queue = cluster.process().queue("x")
    await queue.put("poison")
    for tries in range(max_tries):
        assert (await cluster.apply(kind(b"x", max_tries, 7, 5))).tries == tries + 1
        await cluster.apply(RevokeLease(7))
    assert not (await cluster.apply(kind(b"x", max_tries, 7, 5))).name
    assert await queue.dead() == [b"poison"]


@in_virtual_time
async def test_older_consumer_does_not_bury_a_suspect(cluster):
    await suspect(cluster)
    assert (await cluster.apply(Take(b"x", 2, 7, 5))).tries == 3


@only_at_levels(5, reason="later levels first run the entry alone")
async def test_each_death_counts_in_the_log_of_level_5(cluster):
    workers = Workers(cluster, max_tries=2)
    assert len(await workers.empty(a=["1!"])) == 1
    assert workers.runs == {b"1!": 2}


@in_virtual_time
async def test_every_suspect_waits_until_all_running_jobs_have_ended(cluster):
    store = cluster.process()
    for _ in range(2):
        await suspect(cluster)
        for seconds in (2, 6):
            await store.queue("other").put("")
            await started(hold(store.queue("other").take(), seconds))
        began = now()
        async with store.queue("x").take() as entry:
            assert now() - began == pytest.approx(6, abs=0.5)
            assert await is_blamed(cluster, entry)
        await asyncio.sleep(3 * WINDOW_SECONDS)


@pytest.mark.parametrize(("losses", "stays_blamed"), [(2, False), (20, True)])
@in_virtual_time
async def test_window_outlasts_its_time_until_other_work_wants_to_start(
    cluster, losses, stays_blamed
):
    queue, other = await suspect(cluster, losses), cluster.processes[0].queue("other")
    await other.put("")
    async with queue.take() as entry:
        await asyncio.sleep(2 * WINDOW_SECONDS)
        assert await is_blamed(cluster, entry)
        await asyncio.create_task(hold(other.take(timeout=2), 0), context=contextvars.Context())
        assert await is_blamed(cluster, entry) == stays_blamed

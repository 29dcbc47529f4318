"""An entry that kills its process buries no other, in virtual time."""

import asyncio
import collections
import contextlib
import itertools

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Claim, Take
from clusterconsensus.store.model.operations import RevokeLease, SetQuota
from clusterconsensus.store.recipes.isolation import PATIENCE_SECONDS, Isolation
from tests.store.virtual import at_levels, hold, started, stop


def now():
    return asyncio.get_running_loop().time()


class Workers:
    """Supervised processes. An entry is the seconds that its job takes, and a "!" if it kills."""

    def __init__(self, cluster, form="run", max_tries=1):
        self.cluster, self.form, self.max_tries = cluster, form, max_tries
        self.store = cluster.process()
        self.runs = collections.Counter()

    async def supervise(self):
        while True:
            await self.live(self.cluster.process())

    async def live(self, store):
        async def job(entry):
            if not store.is_partitioned:
                self.runs[entry.value] += 1
            await asyncio.sleep(float(entry.value.rstrip(b"!")))
            if entry.value.endswith(b"!"):
                store.is_partitioned = True
                killed.set()

        async def consume(name):
            queue = store.queue(name, **options)
            while self.form == "take":
                async with queue.take() as entry:
                    await job(entry)
            await queue.run(job)

        async def handle(value, entry):
            await job(entry)

        killed, options = asyncio.Event(), {"ttl": 5, "max_tries": self.max_tries}
        if self.form == "jobs":
            jobs = Jobs(store, concurrency=2, grace=0)
            for name in "ab":
                jobs.queue(name, **options)(handle)
            async with jobs:
                await killed.wait()
        else:
            loops = [asyncio.create_task(consume(name)) for name in "aabb"]
            try:
                await killed.wait()
            finally:
                await stop(*loops)

    async def empty(self, processes=1, **entries):
        """Put entries into the queues "a" and "b", process them, and return the dead letters."""
        for name, values in entries.items():
            for value in values:
                await self.store.queue(name).put(value)
        tasks = [asyncio.create_task(self.supervise()) for _ in range(processes)]
        first, second = map(self.store.queue, "ab")
        while await first.size() or await second.size():  # noqa: ASYNC110
            await asyncio.sleep(5)
        await stop(*tasks)
        return [each for name in "ab" for each in await self.store.queue(name).dead_letters()]


async def lose(cluster, times=2, name=b"x"):
    """Have consumers claim the first entry of a queue and die."""
    for _ in range(times):
        assert (await cluster.apply(Take(name, 1, 7, 5, isolates=True))).name
        await cluster.apply(RevokeLease(7))


async def suspect(cluster, **options):
    queue = cluster.process().queue("x", **options)
    await queue.put("suspect")
    await lose(cluster)
    return queue


@pytest.mark.parametrize("form", ["run", "take", "jobs"])
@pytest.mark.parametrize(("processes", "max_tries"), [(1, 1), (3, 1), (2, 5)])
@at_levels(6)
async def test_only_the_entry_that_kills_its_process_is_buried(
    cluster, form, processes, max_tries, caplog
):
    workers, healthy = Workers(cluster, form, max_tries), [f"{2 + n / 10}" for n in range(12)]
    [letter] = await workers.empty(processes, a=["1!", *healthy[:6]], b=healthy[6:])
    assert (letter.value, letter.error) == (b"1!", "the consumer died or lost its lease")
    assert letter.tries == workers.runs[b"1!"] == max(3, max_tries)
    assert set(workers.runs) == {b"1!", *map(str.encode, healthy)}
    assert f"entry {letter.id} of queue 'a' is a dead letter" in caplog.text


@pytest.mark.parametrize("entries", [("1!", "100"), ("100", "1!"), ("50!", "70"), ("1!", "2!")])
@at_levels(6)
async def test_culprit_is_found_although_jobs_outlast_the_patience(cluster, entries):
    letters = await Workers(cluster).empty(a=entries, b=["3"] * 60)
    assert [each.value.decode() for each in letters] == [each for each in entries if "!" in each]


@at_levels(6)
async def test_entry_that_was_only_claimed_ahead_survives_with_one_try(cluster):
    async def job(entry):
        store.response_seconds = 100  # the acknowledgement claims ahead, and is never answered

    store, queue = cluster.process(), cluster.process().queue("x", max_tries=1)
    for value in ("first", "ahead"):
        await queue.put(value)
    loop = await started(store.queue("x", ttl=5, max_tries=1).run(job))
    store.is_partitioned = True
    async with queue.take(timeout=10) as entry:
        assert (entry.value, entry.tries, entry.is_last_try) == (b"ahead", 2, True)
    await stop(loop)


@at_levels(6)
async def test_one_death_delays_nothing_and_costs_no_change(cluster):
    store = cluster.process()
    queue = store.queue("x", max_tries=1)
    for value in ("lost once", "long", "other"):
        await queue.put(value)
    await lose(cluster, 1)
    cluster.reset_counts()
    async with queue.take(timeout=0), queue.take(timeout=0), queue.take(timeout=0):
        assert [type(each) for each in cluster.changes] == [Take] * 3


@at_levels(6)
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


@at_levels(6)
async def test_suspect_waits_for_a_long_job_only_until_its_patience_ends(cluster):
    queue = await suspect(cluster)
    other = cluster.processes[0].queue("long")
    await other.put("long")
    long, began = await started(hold(other.take())), now()
    with pytest.raises(WaitTimeoutError):
        await hold(queue.take(timeout=1))
    async with queue.take() as entry:
        assert entry.tries == 3
        assert now() - began == pytest.approx(PATIENCE_SECONDS, abs=0.5)
    await stop(long)


@pytest.mark.parametrize("kind", ["queue", "schedule"])
@pytest.mark.parametrize("seconds", [10, 1000])
@at_levels(6)
async def test_other_work_waits_for_a_suspect_only_until_its_patience_ends(cluster, kind, seconds):
    queue, store = await suspect(cluster, ttl=5, max_tries=1), cluster.processes[0]
    alone, began = await started(hold(queue.take(), seconds)), now()
    await store.queue("y").put("other")
    async with store.queue("y").take() if kind == "queue" else store.schedule("y", every=1).claim():
        assert now() - began == pytest.approx(min(seconds, PATIENCE_SECONDS), abs=1.5)
    store.is_partitioned = True
    await asyncio.sleep(10)
    with contextlib.suppress(WaitTimeoutError):
        await hold(cluster.process().queue("x", max_tries=1).take(timeout=0), 0)
    assert not await cluster.process().queue("x").dead()
    await stop(alone)


@at_levels(6)
async def test_suspect_waits_for_a_running_tick(cluster):
    queue = await suspect(cluster)
    await started(hold(cluster.processes[0].schedule("y", every=0.05).claim(), 10))
    began = now()
    await hold(queue.take(), 0)
    assert now() - began == pytest.approx(10, abs=0.5)


@at_levels(6)
async def test_tick_whose_claim_had_begun_does_not_start_beside_a_suspect(cluster):
    queue, store = await suspect(cluster), cluster.processes[0]
    await started(hold(cluster.process().schedule("y", every=0.05).claim(), 5))
    runner = await started(hold(store.schedule("y", every=0.05).claim(), 0))
    async with queue.take():
        await asyncio.sleep(10)
        assert not runner.done()
    await runner


@at_levels(6)
async def test_other_work_starts_only_after_the_suspect_is_acknowledged(cluster):
    queue, store = await suspect(cluster), cluster.processes[0]
    alone = await started(hold(queue.take(), 1))
    store.response_seconds = 2
    await store.internals.singleton(Isolation).until_open()
    assert not cluster.state.leases
    await alone


@at_levels(6)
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


@at_levels(6)
async def test_process_with_a_suspect_leaves_other_entries_to_other_processes(cluster):
    queue = await suspect(cluster)
    tasks = [await started(hold(queue.take())) for _ in range(5)]
    await queue.put("other")
    await asyncio.sleep(1)
    async with cluster.process().queue("x").take(timeout=2) as entry:
        assert (entry.value, entry.tries) == (b"other", 1)
    await stop(*tasks)


@at_levels(6)
async def test_cancelled_wait_of_a_suspect_lets_other_work_start(cluster):
    queue, other = await suspect(cluster), cluster.processes[0].queue("y")
    for value in "01":
        await other.put(value)
    async with other.take():
        await stop(await started(hold(queue.take())))
        await hold(other.take(timeout=1), 0)
    async with queue.take(timeout=0) as entry:
        assert entry.tries == 3


@pytest.mark.parametrize("timeout", [0, 1])
@at_levels(6)
async def test_suspect_does_not_block_a_queue_that_ticks_poll(cluster, timeout):
    queue, seen = await suspect(cluster), []
    await queue.put("behind")
    for _ in range(3):
        async with cluster.processes[0].schedule("y", every=PATIENCE_SECONDS).claim():
            with contextlib.suppress(WaitTimeoutError):
                while True:
                    async with queue.take(timeout=timeout) as entry:
                        seen.append(entry.value)
    assert seen == [b"suspect", b"behind"]


@pytest.mark.parametrize("kind", ["queue", "schedule"])
@at_levels(6)
async def test_other_work_starts_between_suspects(cluster, kind):
    async def other(work):
        starts.append(now())
        await asyncio.sleep(2)

    store, leases = cluster.process(), range(7, 13)
    queue, store.response_seconds = store.queue("x"), 0.002
    for _ in leases:
        await queue.put("suspect")
    for _ in range(2):
        for lease in leases:
            await cluster.apply(Take(b"x", 5, lease, 5, isolates=True))
        for lease in leases:
            await cluster.apply(RevokeLease(lease))
    for _ in range(20):
        await store.queue("y").put("other")
    source, starts = store.queue("y") if kind == "queue" else store.schedule("y", every=5), [now()]
    loops = [asyncio.create_task(queue.run(lambda _: asyncio.sleep(20))) for _ in range(3)]
    loops.append(asyncio.create_task(source.run(other)))
    await asyncio.sleep(150)
    await stop(*loops)
    assert not await queue.size()
    assert max(b - a for a, b in itertools.pairwise(starts)) < PATIENCE_SECONDS


@at_levels(6)
async def test_suspect_that_loses_its_lease_stops_waiting(cluster):
    queue, store = await suspect(cluster, ttl=3), cluster.processes[0]
    await store.queue("y").put("other")
    running, began = await started(hold(store.queue("y").take(), 10)), now()
    waiting = await started(hold(queue.take(), 0))
    await cluster.apply(RevokeLease(store.internals.singleton(Isolation).suspect.id))
    await asyncio.gather(running, waiting)
    assert now() - began == pytest.approx(10, abs=0.5)


@at_levels(6)
async def test_culprit_is_buried_in_a_full_store(cluster):
    workers = Workers(cluster)
    await workers.store.queue("a").put("1!")
    await workers.store.put("ballast", bytes(2**20))
    await cluster.apply(SetQuota(2**20))
    assert len(await workers.empty()) == 1


@pytest.mark.parametrize("kind", [Claim, Take])
@pytest.mark.parametrize("max_tries", [1, 3])
@at_levels(5, 6)
async def test_each_death_of_an_older_consumer_counts(cluster, kind, max_tries):
    queue = cluster.process().queue("x")
    await queue.put("poison")
    for tries in range(max_tries):
        assert (await cluster.apply(kind(b"x", max_tries, 7, 5))).tries == tries + 1
        await cluster.apply(RevokeLease(7))
    assert not (await cluster.apply(kind(b"x", max_tries, 7, 5))).name
    assert await queue.dead() == [b"poison"]


@at_levels(6)
async def test_older_consumer_does_not_bury_a_suspect(cluster):
    await suspect(cluster)
    assert (await cluster.apply(Take(b"x", 1, 7, 5))).tries == 3


@at_levels(4, 5)
async def test_each_death_counts_while_the_cluster_has_an_older_member(cluster):
    workers = Workers(cluster, max_tries=2)
    assert len(await workers.empty(a=["1!"])) == 1
    assert workers.runs == {b"1!": 2}

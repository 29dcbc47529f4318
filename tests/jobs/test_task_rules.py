"""The retries, keys, cancellations, bounds and costs of tasks, in virtual time."""

import asyncio
import itertools

import pytest

from clusterconsensus.jobs import Jobs, PermanentError, RetryLater, TaskFailedError, current_task
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model.operations import SetQuota
from tests.jobs.virtual_tasks import app, end_of, fail, keys, now
from tests.store.client.rig import simulate
from tests.store.virtual import in_virtual_time, inspector, started, stop

DAY = 86400


@in_virtual_time
async def test_lone_task_takes_four_changes_and_its_enqueue_one(cluster):
    jobs, task = app(cluster)
    async with jobs:
        for each in (task, task.using(unique="key")):
            await asyncio.sleep(1)
            cluster.reset_counts()
            result = await each.enqueue(1)
            assert len(cluster.changes) == 1
            await asyncio.sleep(0.5)
            assert (len(cluster.changes), await result.wait()) == (4, 1)
    assert await keys(jobs) == ["results"] * 2


@in_virtual_time
async def test_tasks_of_one_queue_have_their_own_tries_and_backoff(cluster):
    async def fail(name):
        times[name].append(now())
        raise OSError(name)

    jobs, many = app(cluster, fail, max_tries=9, backoff=4, max_backoff=16)
    once, times = jobs.task(name="once", max_tries=1)(fail), {"many": [], "once": []}
    results = [await many.enqueue("many"), await once.enqueue("once")]
    async with jobs:
        assert [await end_of(each) for each in results] == ["failed"] * 2
        await asyncio.sleep(61)
    gaps = [later - earlier for earlier, later in itertools.pairwise(times["many"])]
    for gap, longest in zip(gaps, [4, 8, *[16] * 6], strict=True):
        assert longest / 2 <= gap <= longest + 0.1
    assert max(gaps[2:]) - min(gaps[2:]) > 1
    letters = [(each.error, each.tries) for each in await many.queue.dead_letters()]
    assert (letters, len(times["once"])) == ([("OSError: many", 9), ("OSError: once", 1)], 1)


@pytest.mark.slow
@in_virtual_time
async def test_retry_later_uses_no_try_and_no_room(cluster, caplog):
    async def limited():
        times.append(now())
        if len(times) <= 12:
            raise RetryLater(7)
        return current_task().tries

    (jobs, task), times = app(cluster, limited, max_tries=1), []
    result = await task.enqueue()
    await cluster.apply(SetQuota(100))
    async with jobs:
        assert await result.wait() == 1
    assert 84 <= times[-1] - times[0] < 85
    assert "limited" not in caplog.text


@pytest.mark.slow
@in_virtual_time
@pytest.mark.parametrize("lack", ["task", "parameter", "type"])
async def test_worker_that_cannot_run_a_task_leaves_it_to_a_newer_one(cluster, lack):
    async def without(): ...

    async def with_int(value: int): ...

    old = Jobs(cluster.process())
    old.task(name="x" if lack == "task" else "t", max_tries=1)(
        with_int if lack == "type" else without
    )
    new, task = app(cluster, max_tries=1)
    result = await task.enqueue("text")
    async with old:
        await asyncio.sleep(600)
    await result.refresh()
    assert (result.status, result.error[:10]) == ("waiting", "postponed:")
    async with new:
        assert (await result.wait(), result.error) == ("text", None)


@in_virtual_time
async def test_task_that_no_worker_has_becomes_a_dead_letter_and_can_be_requeued(
    cluster, monkeypatch
):
    monkeypatch.setattr("clusterconsensus.jobs.tasks.registered.MAX_MISSES", 3)
    (new, task), old = app(cluster), Jobs(cluster.process())
    old.task(name="other")(lambda: None)
    result = await task.enqueue(1)
    async with old:
        for _ in range(2):
            with pytest.raises(TaskFailedError, match=r"in 4 deliveries.*has no task 't'"):
                await result.wait()
            await asyncio.sleep(0.1)
            began = now()
            assert await task.queue.revive() == 1
    async with new:
        assert (await result.wait(), now() - began < 2) == (1, True)


# -- unique


@pytest.mark.slow
@in_virtual_time
async def test_many_callers_of_a_unique_task_get_one(cluster):
    tasks = [app(cluster)[1].using(unique="key") for _ in range(4)]
    results = await asyncio.gather(*(tasks[number % 4].enqueue(number) for number in range(1000)))
    assert (len({each.id for each in results}), await tasks[0].queue.size()) == (1, 1)


@in_virtual_time
async def test_callers_that_follow_a_failed_unique_task_get_one_new_task(cluster):
    jobs, task = app(cluster, fail)
    unique = task.using(unique="key")
    async with jobs:
        failed = await unique.enqueue()
        assert await end_of(failed) == "failed"
        await asyncio.sleep(1)
    ids = {each.id for each in await asyncio.gather(*(unique.enqueue() for _ in range(5)))}
    assert (len(ids), failed.id in ids, await task.queue.size()) == (1, False, 1)


@in_virtual_time
async def test_unique_key_belongs_to_one_name(cluster):
    jobs, task = app(cluster)
    other = jobs.task(name="t/a")(lambda: None)
    calls = (
        task.using(unique="a/b"),
        task.using(unique=""),
        other.using(unique="b"),
        other.using(unique=""),
    )
    assert len({(await each.enqueue()).id for each in calls * 2}) == 4


@in_virtual_time
@pytest.mark.parametrize("end", ["success", "failure", "cancel", "clear"])
async def test_unique_key_is_free_after_each_end_and_leaves_nothing(cluster, monkeypatch, end):
    async def work():
        await asyncio.sleep(1)
        if end == "failure":
            raise PermanentError

    monkeypatch.setattr("clusterconsensus.jobs.tasks.records.KEPT_SECONDS", 100)
    jobs, task = app(cluster, work, result_ttl=70)
    ids, task = set(), task.using(unique="key")
    for _ in range(2):
        ids.add((result := await task.enqueue()).id)
        if end == "cancel":
            assert await result.cancel()
        elif end == "clear":
            assert await task.queue.clear() == 1
        else:
            async with jobs:
                await asyncio.sleep(0.5)
                assert ((same := await task.enqueue()).id, same.status) == (result.id, "running")
                await end_of(result)
                await asyncio.sleep(0.1)
    async with jobs:
        await asyncio.sleep(200)
    assert (len(ids), await keys(jobs), await task.queue.dead()) == (2, [], [])


@in_virtual_time
async def test_requeued_task_holds_its_key_again_unless_another_has_taken_it(cluster):
    async def work():
        await asyncio.sleep(1)
        if is_broken:
            raise PermanentError

    jobs, task = app(cluster, work)
    task, is_broken = task.using(unique="key"), True
    async with jobs:
        await end_of(first := await task.enqueue())
        await asyncio.sleep(0.1)
    await task.queue.revive()
    assert (await task.enqueue()).id == first.id
    async with jobs:
        await end_of(first)
        await asyncio.sleep(0.1)
        second, is_broken = await task.using(priority=1).enqueue(), False
    await task.queue.revive()
    async with jobs:
        assert await end_of(first) == "succeeded" != second.id != first.id


@in_virtual_time
async def test_delay_and_priority_order_tasks_and_a_unique_one_shows_its_age(cluster):
    async def note(name):
        order.append(name)

    (jobs, task), order = app(cluster, note), []
    last = await task.using(delay=30, unique="a", priority=0).enqueue("last")
    await task.using(unique="b").enqueue("b")
    await asyncio.sleep(10)
    [row] = inspector(cluster).first_queues(9)[0]
    assert 10 <= row.oldest_ready_seconds < 11
    await task.enqueue_many([("c",), {"name": "d"}])
    await task.using(priority=1).enqueue_many([("a",)])
    async with jobs:
        await last.wait()
    assert (order, now() > 30) == (["a", "b", "c", "d", "last"], True)


# -- cancel


@in_virtual_time
@pytest.mark.parametrize("error", [OSError(), RetryLater(50)])
@pytest.mark.parametrize(("after", "is_waiting"), [(0.5, False), (2, True)])
async def test_cancelled_task_is_not_retried(cluster, error, after, is_waiting):
    async def fail():
        runs.append(1)
        await asyncio.sleep(1)
        raise error

    (jobs, task), runs = app(cluster, fail, backoff=50), []
    result = await task.enqueue()
    async with jobs:
        await asyncio.sleep(after)
        assert await result.cancel() == is_waiting
        await asyncio.sleep(1)
        assert (await result.cancel(), await task.queue.size()) == (True, 0)
    assert (runs, await keys(jobs), await task.queue.dead()) == ([1], ["results"], [])


@in_virtual_time
async def test_task_that_ignores_a_request_to_cancel_succeeds_with_its_progress(cluster):
    async def work():
        await asyncio.sleep(1)
        current_task().report("later")
        await asyncio.sleep(1)
        return 1

    jobs, task = app(cluster, work)
    result = await task.enqueue()
    async with jobs:
        await asyncio.sleep(0.5)
        assert not await result.cancel()
        await asyncio.sleep(1)
        assert (await jobs.get_result(result.id)).progress == "later"
        assert (await result.wait(), await result.cancel(), result.status) == (
            1,
            False,
            "succeeded",
        )


@pytest.mark.slow
@in_virtual_time
async def test_cancel_that_races_a_start_reports_whether_the_task_runs(cluster):
    async def note(step):
        runs.add(step)

    (jobs, task), runs, cancelled = app(cluster, note), set(), set()
    async with jobs:
        for step in range(30):
            result = await task.using(delay=0.05).enqueue(step)
            await asyncio.sleep(0.035 + step / 1000)
            cancelled |= {step} if await result.cancel() else set()
            assert await end_of(result) in ("cancelled", "succeeded")
            await asyncio.sleep(0.1)
    assert (runs ^ cancelled, bool(runs), bool(cancelled)) == (set(range(30)), True, True)


# -- progress and waiting


@in_virtual_time
async def test_many_reports_make_few_writes_and_survive_an_outage(cluster):
    async def work():
        for step in range(2000):
            current_task().report(step)
            await asyncio.sleep(0.001)
        jobs.store.is_partitioned = True
        current_task().report("last")
        await asyncio.sleep(1)
        jobs.store.is_partitioned = False
        await asyncio.sleep(100)

    jobs, task = app(cluster, work, ttl=100)
    result = await task.enqueue()
    async with jobs:
        await asyncio.sleep(20)
        await result.refresh()
    assert (result.status, result.progress) == ("running", "last")
    assert len(cluster.changes) < 25


@in_virtual_time
async def test_wait_makes_no_requests_and_outlasts_an_outage_and_a_compaction(cluster):
    (worker, _), (jobs, task) = app(cluster), app(cluster)
    result = await task.enqueue(1)
    await jobs.store.compact(await jobs.store.put("other", "key"))
    waiting = await started(result.wait())
    cluster.reset_counts()
    await asyncio.sleep(100)
    assert (cluster.reads, cluster.watches) == (0, 0)
    jobs.store.is_partitioned = True
    async with worker:
        with pytest.raises(WaitTimeoutError, match="the store had failed: partitioned"):
            await result.wait(5)
    jobs.store.is_partitioned = False
    assert await waiting == 1


@pytest.mark.slow
def test_wait_of_a_client_outlasts_the_death_of_its_member():
    async def main(rig):
        async def slow():
            await asyncio.sleep(20)
            return 1

        await rig.cluster("abc")
        master = await rig.master()
        others = "abc".replace(master, "")
        caller, worker = Jobs(await rig.client(master + others)), Jobs(await rig.client(others))
        worker.task(slow)
        async with worker:
            waiting = await started((await caller.task(slow).enqueue()).wait())
            await rig.stop(master)
            assert await waiting == 1

    simulate(main)


@in_virtual_time
async def test_wait_ends_when_the_entry_is_removed_and_a_cancelled_wait_changes_nothing(cluster):
    _, task = app(cluster)
    result = await task.enqueue()
    await stop(await started(result.wait()))
    waiting = await started(result.wait())
    await task.queue.clear()
    with pytest.raises(TaskFailedError, match="cancelled, cleared or discarded"):
        await waiting


@pytest.mark.slow_with(runs=[5])
@in_virtual_time
@pytest.mark.parametrize(("max_tries", "runs"), [(1, 1), (2, 3), (5, 5), (50, 5)])
async def test_task_that_kills_its_workers_fails(cluster, max_tries, runs):
    async def crash():
        workers[-1].store.is_partitioned = True
        crashes.append(1)
        await asyncio.sleep(1000)

    workers, crashes = [], []
    waiting = await started((await app(cluster, crash)[1].enqueue()).wait())
    while not waiting.done():
        workers.append(app(cluster, crash, max_tries=max_tries, ttl=2)[0])
        async with workers[-1]:
            await asyncio.sleep(5)
    with pytest.raises(TaskFailedError, match="TaskAbandonedError"):
        await waiting
    assert len(crashes) == runs


@in_virtual_time
async def test_postponement_does_not_give_a_lost_task_a_second_try(cluster):
    async def crash():
        dying.store.is_partitioned = True
        await asyncio.sleep(1000)

    dying, old = app(cluster, crash, ttl=2)[0], Jobs(cluster.process())
    old.task(name="other")(lambda: None)
    new, task = app(cluster, max_tries=1)
    result = await task.enqueue()
    for jobs in (dying, old):
        async with jobs:
            await asyncio.sleep(10)
    async with new:
        assert await end_of(result) == "failed"


@in_virtual_time
async def test_stop_interrupts_a_task_without_using_its_only_try(cluster):
    jobs, task = app(cluster, lambda: None, max_tries=1)

    @jobs.task(max_tries=1)
    async def slow():
        await asyncio.sleep(5)

    result = await slow.enqueue()
    async with jobs:
        await asyncio.sleep(1)
    assert ((await jobs.get_result(result.id)).status, await task.queue.size()) == ("waiting", 1)
    async with jobs:
        assert await end_of(result) == "succeeded"


# -- bounds


@in_virtual_time
async def test_result_expires_after_its_ttl_or_is_not_kept(cluster):
    async def unstorable():
        return object()

    jobs, task = app(cluster, result_ttl=10)
    kept, unkept = await task.enqueue(), await jobs.task(result_ttl=0)(unstorable).enqueue()
    with pytest.raises(ValueError, match="result_ttl=0"):
        await unkept.wait()
    async with jobs:
        await asyncio.sleep(0.5)
        assert (await jobs.get_result(unkept.id), await unkept.cancel()) == (None, False)
        assert await jobs.get_result(kept.id)
        await asyncio.sleep(12)
    with pytest.raises(LookupError, match="has expired"):
        await kept.wait()
    assert await keys(jobs) == []


@pytest.mark.slow
@in_virtual_time
async def test_full_store_finishes_and_cancels_its_tasks(cluster):
    async def work(kind):
        current_task().report("x" * 4000)
        await asyncio.sleep(1)
        if kind == "error":
            raise OSError("😀" * 5000)
        return "x" * kind

    jobs, task = app(cluster, work, max_tries=30, backoff=0)
    results = [await task.using(unique=str(x)).enqueue(x) for x in (1000, 10**5, "error", 1, 2)]
    await cluster.apply(SetQuota(100))
    assert await results[3].cancel()
    async with jobs:
        statuses = [await end_of(each) for each in results]
    assert statuses == ["succeeded", "failed", "failed", "cancelled", "succeeded"]
    assert ("the store is full" in results[1].error, results[2].error[:10]) == (True, "OSError: 😀")


@in_virtual_time
async def test_enqueue_many_keeps_the_order_in_few_changes(cluster):
    jobs, task = app(cluster)
    results = await task.enqueue_many((number,) for number in range(500))
    entries = (await jobs.store.range(task.queue.entries)).kvs
    assert [kv.value[7:39].decode() for kv in entries] == [each.id for each in results]
    assert len(cluster.changes) <= 4


@pytest.mark.slow
@in_virtual_time
async def test_reader_that_races_the_end_of_a_task_writes_nothing(cluster):
    (worker, _), (jobs, task) = app(cluster), app(cluster)
    results = [await task.enqueue(number) for number in range(20)]

    async def poll(result):
        while result.status != "succeeded":
            await result.refresh()

    jobs.store.change = None  # as for a client that may only read
    async with worker:
        await asyncio.gather(*map(poll, results))
    assert await keys(jobs) == ["results"] * 20


def test_result_above_the_limit_of_a_change_fails_without_another_try():
    async def main(rig):
        async def export():
            runs.append(1)
            return "x" * 100_000

        await rig.cluster("a", max_change_bytes=65536)
        jobs, runs = Jobs(await rig.client()), []
        result = await jobs.task(export).enqueue()
        async with jobs:
            await end_of(result)
        assert (runs, result.status) == ([1], "failed")
        assert "max_change_bytes" in result.error

    simulate(main)

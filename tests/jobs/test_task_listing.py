"""``Jobs.results``, and what operators see of tasks."""

import asyncio
import contextlib
import json
import uuid

import pytest

from clusterconsensus.cli import main as cli
from clusterconsensus.cli.task_rows import select_queues
from clusterconsensus.errors import SettingsError
from clusterconsensus.jobs import Jobs, current_task
from clusterconsensus.store.model.operations import Delete, Put
from tests.jobs.virtual_tasks import app, bury, fail, work
from tests.store.virtual import in_virtual_time
from tests.support.searches import how_many
from tests.sync.helpers import served, until

STATUSES = "waiting", "running", "failed"


def ids(results):
    return [each.id for each in results]


async def listed(jobs):
    return [ids(await jobs.results(status)) for status in STATUSES]


async def hold():
    current_task().report("half")
    await asyncio.sleep(1000)


@in_virtual_time
async def test_each_task_is_listed_under_its_status_without_a_write(cluster):
    (jobs, task), reader = app(cluster), Jobs(cluster.process())
    reader.store.change = None
    buried = await task.enqueue()
    await bury(task)
    [found] = await reader.results("failed")
    assert (found.id, found.error) == (buried.id, "TaskAbandonedError: OSError: crashed")
    await task.enqueue()
    failed, running = await jobs.task(fail).enqueue(), await jobs.task(ttl=2)(hold).enqueue()
    delayed, ready = await task.using(delay=100).enqueue(), await task.enqueue()
    await (await task.enqueue()).cancel()
    async with jobs:
        await asyncio.sleep(1)
        assert await listed(reader) == [ids([delayed, ready]), [running.id], ids([buried, failed])]
        assert (await reader.results("running"))[0].progress == "half"
        jobs.store.is_partitioned = True
        await asyncio.sleep(5)
        assert (await listed(reader))[:2] == [ids([running, delayed, ready]), []]


@in_virtual_time
@pytest.mark.parametrize("limit", [1, 17, 1000])
async def test_pages_follow_queue_and_priority_although_their_tasks_leave(cluster, limit):
    expected, seen, after = [], [], None
    for queue in ("a", "a/dead:é", "a-b"):
        jobs, task = app(cluster, queue=queue)
        later = await task.enqueue_many([()] * 6)
        expected += ids([await task.using(priority=1).enqueue(), *later])
    assert ids(await jobs.results("waiting", queue="a")) == expected[:7]
    assert await jobs.results("waiting", queue="unknown") == []
    while page := await jobs.results("waiting", limit=limit, after=after):
        assert len(page) == min(limit, len(expected) - len(seen))
        seen, after = seen + ids(page), page[-1].cursor
        assert await page[-1].cancel()
    assert seen == expected


@pytest.mark.slow
@in_virtual_time
async def test_running_tasks_are_found_between_entries_in_a_backoff(cluster):
    (jobs, task), expected = app(cluster, hold, concurrency=40), []
    for _ in range(2):
        await task.using(delay=100).enqueue_many([()] * 150)
        expected += ids(await task.enqueue_many([()] * 20))
    for kv in (await jobs.store.range(task.queue.claims)).kvs:
        await cluster.apply(Put(kv.key.replace(b"/claims/", b"/tries/")))
    async with jobs:
        await asyncio.sleep(1)
        first = await jobs.results("running", limit=25)
        assert ids(first + await jobs.results("running", after=first[-1])) == expected


@pytest.mark.slow
@in_virtual_time
@pytest.mark.parametrize("delay", [0, 1000])
async def test_page_needs_the_same_reads_with_any_backlog(cluster, delay):
    (jobs, task), reader, reads = app(cluster), Jobs(cluster.process()), []
    for function in (fail, hold):
        await jobs.task(function).using(priority=200).enqueue()
    ask_all = reader.store.ask_all

    async def counted(ranges, **options):
        found = await ask_all(ranges, **options)
        reads[-1].append(sum(len(each.kvs) for each in found))
        return found

    reader.store.ask_all = counted
    async with jobs:
        await asyncio.sleep(1)
        for count in (150, how_many(2000, 100_000)):
            await task.using(delay=delay).enqueue_many([()] * count)
            reads.append([])
            assert [len(each) for each in await listed(reader)] == [100, 1, 1]
    assert reads[0] == reads[1]


@in_virtual_time
async def test_task_that_an_old_client_has_requeued_is_waiting_until_it_expires(cluster):
    jobs, task = app(cluster, fail)
    result = await task.enqueue()
    await work(jobs)
    [kv] = (await jobs.store.range(task.queue.graves)).kvs
    entry = Put(kv.key.replace(b"/dead/", b"/entries/"), kv.value)
    await jobs.store.transaction([], [Delete(kv.key), entry])
    assert await listed(jobs) == [[result.id], [], []]
    assert (await jobs.get_result(result.id)).status == "waiting"
    await jobs.store.delete(f"jobs-tasks/results/{result.id}")
    assert await listed(jobs) == [[], [], []]


@in_virtual_time
async def test_cursor_that_is_cut_or_of_another_listing_is_refused(cluster):
    jobs, task = app(cluster, queue="b")
    results = await task.enqueue_many([()] * 3)
    cursor = (await jobs.results("waiting", queue="b", limit=2))[-1].cursor
    for status, queue in [("failed", "b"), ("waiting", "a"), ("waiting", None)]:
        with pytest.raises(ValueError, match="the same status and queue"):
            await jobs.results(status, queue=queue, after=cursor)
    pages = []
    for end in range(1, len(cursor)):
        with contextlib.suppress(ValueError):
            pages.append(ids(await jobs.results("waiting", queue="b", after=cursor[:end])))
    assert pages == [ids(results[2:])]  # without its checksum, it is the cursor of 0.18.0


@in_virtual_time
async def test_invalid_listing_is_refused_with_the_reason(cluster):
    jobs, task = app(cluster)
    result = await task.enqueue()
    for options, text in [
        ({"status": "succeeded"}, "succeeded and cancelled tasks cannot be listed"),
        *(({"limit": each}, "from 1 to 1000") for each in (0, 1001, "1")),
        *(({"after": each}, "cursor") for each in (result, result.id, "é", 7)),
        ({"queue": ""}, "queue must be a str"),
    ]:
        with pytest.raises(ValueError, match=text):
            await jobs.results(**{"status": "waiting", **options})


@pytest.mark.slow
def test_command_lists_tasks_without_arguments_and_cancels_them_by_id(tmp_path, capsys):
    def command(*arguments, status=0):
        assert cli(["store", *arguments, "--address", address]) == status
        text = "".join(capsys.readouterr())
        assert ("secret" in text, "\x1b" in text) == (False, False)
        return json.loads(text) if "--json" in arguments else text

    def export(password):
        raise OSError("[red]\x1b[2J")

    with served(tmp_path) as (store, address):
        task = (jobs := Jobs(store)).task(max_tries=1)(export)
        failed = task.enqueue("secret")
        with jobs:
            assert ids(until(lambda: jobs.results("failed"))) == [failed.id]
        first, second = task.enqueue_many([("secret",)] * 2)
        assert "OSError: [red]\\x1b[2J" in command("tasks", "failed", "--queue=default")
        assert second.id in command("tasks", "--queue=jobs-tasks:default")
        assert command("tasks", "--queue=other") == "no waiting tasks\n"
        assert second.id in command("tasks", "--queue=default", "--queue=other")
        store.queue("plain").put(b"")
        assert "or Django\nnot listed: the entries of 'plain'" in command("tasks", "--queue=plain")
        assert "Celery" in command("tasks", "--queue=celery:celery", status=2)
        assert "cannot be listed" in command("tasks", "succeeded", status=2)
        page = command("tasks", "--limit=1", "--json")
        assert page["rows"][0]["enqueued_at"] == first.enqueued_at.timestamp()
        page = command("tasks", "--cursor", page["next"], "--json")
        assert ([row["id"] for row in page["rows"]], page["next"]) == ([second.id], "")

        id = str(uuid.UUID(first.id)).upper()
        command("cancel", "jobs-tasks:other", id, status=1)
        command("cancel", "jobs-tasks:default", id)
        assert "no waiting task" in command("cancel", "jobs-tasks:default", id, status=1)
        assert (jobs.get_result(id).status, task.queue.size()) == ("cancelled", 1)


@in_virtual_time
async def test_listing_follows_the_record_and_the_claim_of_a_task_without_progress(cluster):
    async def quiet():
        await asyncio.sleep(1000)

    jobs, task = app(cluster, quiet)
    result, execution = await task.enqueue(), task.internals.execution()
    async with jobs:
        await asyncio.sleep(1)
        assert [each.progress for each in await jobs.results("running")] == [None]
    with pytest.raises(KeyError):  # its try has failed, but no worker has saved that
        async with jobs.store.queue("jobs-tasks:default", backoff=100).take():
            raise KeyError
    assert await listed(jobs) == [[result.id], [], []]
    record, revision = await execution.records.load(result.id)
    await execution.records.finish(execution.cancelled(record), revision)  # the entry remains
    assert await listed(jobs) == [[], [], []]


@in_virtual_time
async def test_queue_option_selects_each_named_queue_or_reports_it_as_omitted(cluster):
    store = cluster.process()
    a, b, comma = b"django-tasks:default:a", b"jobs-tasks:b", b"jobs-tasks:c%2Cd"
    celery = [b"celery.shop:x:y", b"celery:a"]
    for name in (a, b, comma, *celery, b"celery-like"):
        await store.queue(name).put(b"")
    for options, selected, omitted in [
        (None, [b, comma, a], celery),
        *((each, [a, b], celery[1:]) for each in (["a", "b"], ["a,b"], ["b; a,", "b"])),
        *(([each], [comma], []) for each in ("c,d", "jobs-tasks:c,d", comma.decode())),
        (["x:y"], [], celery[:1]),
        (["celery-like", "missing"], [], [b"celery-like"]),
    ]:
        assert await select_queues(store, options) == (selected, omitted)
    for option in ("celery:a", "b,celery.shop:empty", "", ","):
        with pytest.raises(SettingsError, match=r"cannot be listed|must name a queue"):
            await select_queues(store, [option])

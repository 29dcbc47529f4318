"""Operators see which jobs run where, and which task an entry or a dead letter is."""

import asyncio
import contextlib
import json

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Put
from clusterconsensus.store.member.scans import Scanner
from tests.store.virtual import hold, in_virtual_time, inspector, only_at_levels, started, stop

ID = "0123456789abcdef" * 2
TICKET = json.dumps({"id": ID, "path": "shop.export"})


async def running(cluster, **options):
    return (await inspector(cluster).page("running", **options)).rows


@in_virtual_time
async def test_running_job_is_listed_with_its_host_until_it_ends(cluster):
    first, second = cluster.process(), cluster.process()
    first.internals.owner, second.internals.owner = "web-1:7", "web-2:\x1b"
    mail, tasks = first.queue("mail"), second.queue("jobs-tasks:default")
    await mail.put("delayed", delay=600)
    ids = [await tasks.put(TICKET), await mail.put("hello"), await mail.put("ready")]
    holders = [await started(hold(queue.take())) for queue in (tasks, mail)]
    await asyncio.sleep(40)  # beyond a renewal
    task, job = await running(cluster)
    assert (task.queue, task.name, task.host) == ("jobs-tasks:default", ids[0], "web-2:\\x1b")
    assert (task.task_name, task.task_id, round(task.age_seconds)) == ("shop.export", ID, 40)
    assert (job.name, job.value, job.host, job.task_id) == (ids[1], "hello", "web-1:7", "")
    second.is_partitioned = True
    await stop(holders[1])
    await asyncio.sleep(40)
    assert await running(cluster) == []
    await stop(*holders)


@in_virtual_time
async def test_registered_task_is_named_while_it_runs_and_after_it_has_failed(cluster):
    jobs = Jobs(cluster.process())

    @jobs.task(name="shop.export", max_tries=1)
    async def export():
        await asyncio.sleep(10)
        raise KeyError

    result = await export.enqueue()
    async with jobs:
        await asyncio.sleep(5)
        [row] = await running(cluster)
        await asyncio.sleep(10)
    [letter] = await export.queue.dead_letters()
    assert {(each.task_name, each.task_id) for each in (row, letter)} == {(export.name, result.id)}


@only_at_levels(8, reason="their claims name no consumer")
async def test_jobs_that_were_claimed_at_level_8_are_listed_without_hosts(cluster):
    queue = cluster.process().queue("q")
    await queue.put("delayed", delay=600)
    await queue.put("v")
    holder = await started(hold(queue.take()))
    [row] = await running(cluster)
    assert (row.value, row.host, row.age_seconds) == ("v", "", None)
    await stop(holder)


@in_virtual_time
async def test_pages_and_prefixes_find_each_running_job_once(cluster):
    store, names = cluster.process(), ["a", "a/b", "a/d", "ab", "b"]
    await store.put("queue/a/stray", "")
    for name in names:
        await store.queue(name).put_many(["v"] * 4)
    holders = [await started(hold(store.queue(name).take())) for name in names * 3]
    rows, cursor = [], ""
    while cursor or not rows:
        page = await inspector(cluster).page("running", limit=2, cursor=cursor)
        rows, cursor = rows + page.rows, page.next
    assert sorted(row.queue for row in rows) == sorted(names * 3)
    assert len({(row.queue, row.name) for row in rows}) == 15
    assert {row.queue for row in await running(cluster, prefix=b"a/")} == {"a/b", "a/d"}
    assert await running(cluster, prefix=b"b/claims") == []
    await stop(*holders)


@pytest.mark.slow
@pytest.mark.parametrize(("priority", "most_steps"), [(0, 6), (999, 14)])
@in_virtual_time
async def test_waiting_entries_cost_the_listing_few_steps(cluster, priority, most_steps):
    queue = cluster.process().queue("q")
    await queue.put_many([""] * 2000, delay=600)
    await queue.put_many([""] * 2000, priority=priority)
    holder = await started(hold(queue.take()))
    steps = list(Scanner(cluster.state.space.keys, 0).running())
    assert sum(bool(step and step[1]) for step in steps) == 1
    assert len(steps) <= most_steps
    await stop(holder)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("jobs-tasks:default", TICKET, ("shop.export", ID)),
        ("django-tasks:default:mail", TICKET, ("shop.export", ID)),
        ("files", TICKET, ("", "")),
        ("jobs-tasks:default", '{"id": 1, "path": "a"}', ("", "")),
        ("jobs-tasks:default", b'{"id": "\xff", "path": "\\ud800"}', ("", "")),
        ("jobs-tasks:default", '{"other": ' + "[" * 4000, ("", "")),
        ("jobs-tasks:default", TICKET + " " * 5000, ("", "")),
    ],
    ids=range(7),
)
@in_virtual_time
async def test_dead_letter_names_its_task_only_if_it_is_one(cluster, name, value, expected):
    queue = cluster.process().queue(name, max_tries=1)
    await queue.put(value)
    with contextlib.suppress(KeyError):
        async with queue.take():
            raise KeyError
    [letter] = await queue.dead_letters()
    [row] = (await inspector(cluster).page("dead-letters", queue=name.encode())).rows
    assert (letter.task_name, letter.task_id) == (row.task_name, row.task_id) == expected


@in_virtual_time
async def test_edited_claim_is_listed_without_a_host(cluster):
    queue = cluster.process().queue("q")
    id = await queue.put("v")
    holder = await started(hold(queue.take()))
    claim = cluster.state.space.keys.get(queue.claims + id.encode())
    await cluster.apply(Put(claim.key, b"{", claim.lease))
    assert [(row.name, row.host) for row in await running(cluster)] == [(id, "")]
    await stop(holder)

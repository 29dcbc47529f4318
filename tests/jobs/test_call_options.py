"""Each option of a registration or a call takes effect, alone and together with the others."""

import asyncio
import contextlib
import contextvars
import itertools
from unittest.mock import Mock

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.jobs import Job, Jobs, Task
from clusterconsensus.jobs.functions import in_context
from clusterconsensus.jobs.running_job import RunningJob
from clusterconsensus.store import BaseStore
from clusterconsensus.store.model.atomic_operations import Append, AppendMany
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.store.call_table import KEYS, ORDER, done, finish
from tests.store.recorded import TIMEOUT, Requests
from tests.store.virtual import Cluster, in_virtual_time, run
from tests.support.options import options_of, subsets

SOURCES = {
    "queue": {"max_tries": 3, "backoff": 5, "max_backoff": 6, "ttl": 55},
    "schedule": {"every": 5, "cron": "0 0 * * *", "timezone": "UTC", "max_lateness": 6, "ttl": 55},
}
TASK = SOURCES["queue"] | {"name": "own", "queue": "a/b", "time_limit": 1, "result_ttl": 50}
USING = {"delay": 9.5, "priority": 0, "unique": "key"}
KINDS = ["queue", "task", "schedule"]


async def nothing(value: int = 0):
    pass


def test_every_option_is_tested():
    limits = {"time_limit", "stop_at_limit"}
    assert options_of(Jobs.__init__) == {"concurrency", "grace", "context"}
    assert options_of(Jobs.queue) == {*SOURCES["queue"], *limits, "value_type", "concurrency"}
    assert options_of(Jobs.schedule) == {*SOURCES["schedule"], *limits}
    assert options_of(Jobs.task) == {*TASK, *limits, "function", "concurrency"}
    assert options_of(Jobs.results) == {"queue", "limit", "after"}
    assert options_of(Job.put) == {*ORDER, *KEYS, "timeout"}
    assert options_of(Job.put_many) == {*ORDER, "timeout"}
    assert options_of(Task.using) == set(USING)


@pytest.mark.parametrize("kind", SOURCES)
def test_registration_passes_each_option_or_the_stores_default_to_the_store(kind):
    store, defaults = Cluster(FEATURE_LEVEL).process(), getattr(BaseStore, kind).__kwdefaults__
    setattr(store, kind, create := Mock())
    for options in subsets(SOURCES[kind]):
        getattr(Jobs(store), kind)("name", **options)(lambda work: None)
        assert defaults | create.call_args.kwargs == defaults | options


async def check_puts(store, requests):
    job = Jobs(store).queue("q", value_type=list[int])(lambda value: None)
    for put, value, table in [(job.put, [1], ORDER | KEYS), (job.put_many, [[1], [2]], ORDER)]:
        values = {name: each.given for name, each in table.items()}
        for options in subsets(values | {"timeout": TIMEOUT}):
            requests.clear()
            await done(put(value, **options))
            requests.check(options, put)
            for name, option in table.items():
                expected = option.sent if name in options else option.default
                assert getattr(requests[0][0], option.field, option.default) == expected, options


async def check_enqueues(store, requests):
    def sent():
        puts = [each for each, *_ in requests if isinstance(each, Append | AppendMany)]
        requests.clear()
        return [(each.queue, each.priority, each.delay) for each in puts]

    jobs, names = Jobs(store), map(str, itertools.count())
    for options in subsets(USING):
        for first in subsets(options):  # the others follow in a second call
            plain = jobs.task(name=next(names), queue="own")(nothing)
            task = plain.using(**first).using(**dict(options.items() - first.items()))
            put = b"jobs-tasks:own", options.get("priority", 100), options.get("delay", 0)
            await done(task.enqueue(1))
            await done(task.enqueue(2) if "unique" in options else task.enqueue_many([(1,), (2,)]))
            assert sent() == [put] * (1 if "unique" in options else 2), options
    for task in (plain, plain.using(delay=5, priority=1).using(delay=0, priority=100)):
        await done(task.enqueue(1))
        assert sent() == [(b"jobs-tasks:own", 100, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("check", [check_puts, check_enqueues])
def test_options_of_a_call_reach_an_async_and_a_blocking_store(check):
    run(lambda cluster: check(store := cluster.process(), Requests(store)))
    with BlockingTemporaryStore() as store:
        finish(check(store, Requests(wrapped(store))))


@in_virtual_time
@pytest.mark.parametrize("omitted", [(), *zip(TASK), tuple(TASK)], ids="+".join)
async def test_task_follows_its_options_or_their_defaults(cluster, omitted):
    options = {name: value for name, value in TASK.items() if name not in omitted}
    store, starts = cluster.process(), []
    store.chance.uniform = lambda least, most: most
    jobs, tries = Jobs(store), options.get("max_tries", 5)

    @jobs.task(**options)
    async def work(fails: bool):
        if fails:
            starts.append(store.now())
            await asyncio.sleep(2)
            raise ZeroDivisionError

    failing, succeeding = await work.enqueue_many([(True,), (False,)])
    async with jobs:
        await asyncio.sleep(0.5)
        assert max(each.ttl for each in store.leases.values()) == options.get("ttl", 30)
        await asyncio.sleep(45)
    delays = [options.get("backoff", 2) * 2**number for number in range(tries - 1)]
    gaps = [min(each, options.get("max_backoff", 3600)) for each in delays]
    seconds = options.get("time_limit", 2)
    assert [round(b - a) - seconds for a, b in itertools.pairwise(starts)] == gaps
    assert (await jobs.get_result(succeeding.id)).status == "succeeded"
    await asyncio.sleep(10)
    assert (await jobs.get_result(succeeding.id) is None) == ("result_ttl" in options)
    await failing.refresh()
    assert (failing.status, failing.tries) == ("failed", tries)
    assert failing.name == options.get("name", f"{__name__}.work")
    assert failing.queue == options.get("queue", "default")


async def register(jobs, kind, function, count=1, **options):
    """Register a function without parameters, and give it work."""

    async def with_value(value: int):
        await function()

    if kind == "schedule":
        jobs.schedule("s", every=1, **options)(function)
    elif kind == "task":
        await jobs.task(**options)(function).enqueue_many([()] * count)
    else:
        await jobs.queue("q", **options)(with_value).put_many(range(count))


@in_virtual_time
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("grace", [2, 9])
@pytest.mark.parametrize(
    "limit", [{}, {"time_limit": 4}, {"time_limit": 4, "stop_at_limit": True}], ids="+".join
)
async def test_job_runs_in_its_context_until_its_limit_or_grace_ends(cluster, kind, grace, limit):
    store, began, seconds = cluster.process(), asyncio.Event(), []

    @contextlib.contextmanager
    def timed():
        start = store.now()
        try:
            yield
        finally:
            seconds.append(round(store.now() - start))

    async def work():
        began.set()
        await asyncio.sleep(6)

    jobs = Jobs(store, grace=grace, context=timed)
    await register(jobs, kind, work, **limit)
    async with jobs:
        await began.wait()
    assert seconds == [min(grace, limit.get("time_limit", 6))]


@in_virtual_time
@pytest.mark.parametrize("kind", ["queue", "task"])
@pytest.mark.parametrize("general", [{}, {"concurrency": 3}], ids=str)
@pytest.mark.parametrize("own", [{}, {"concurrency": 1}, {"concurrency": 4}], ids=str)
async def test_concurrency_of_a_queue_replaces_the_general_one(cluster, kind, general, own):
    async def work():
        starts.append(None)
        await asyncio.sleep(2)

    jobs, starts = Jobs(cluster.process(), **general), []
    await register(jobs, kind, work, 5, **own)
    jobs.task(nothing)  # a later task without the option keeps that of its queue
    async with jobs:
        await asyncio.sleep(1)
    assert len(starts) == (general | own).get("concurrency", 1)


@in_virtual_time
async def test_every_combination_of_a_listings_options_selects_its_tasks(cluster):
    jobs = Jobs(cluster.process())
    for name in ("a", "b", "bb"):
        await jobs.task(name=name, queue=name)(nothing).enqueue_many([()] * 4)
    every = await jobs.results("waiting")
    assert len(every) == 12
    for options in subsets({"queue": "b", "limit": 2, "after": every[4]}):
        later = every[5:] if "after" in options else every
        expected = [each.id for each in later if options.get("queue") in (None, each.queue)]
        found = await jobs.results("waiting", **options)
        assert [each.id for each in found] == expected[: options.get("limit")]


@in_virtual_time
@pytest.mark.parametrize(("stops", "status"), [(False, "waiting"), (True, "taken")])
async def test_job_that_ignores_its_limit_keeps_its_entry_only_on_request(cluster, stops, status):
    async def work(value: int):
        while jobs.store.now() < 45:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(1)

    jobs = Jobs(cluster.process())
    job = jobs.queue("q", ttl=2, backoff=60, time_limit=1, stop_at_limit=stops)(work)
    id = await job.put(1)
    async with jobs:
        await asyncio.sleep(30)
        assert await job.queue.status(id) == "taken"
        await asyncio.sleep(14)
        assert await job.queue.status(id) == status


@pytest.mark.parametrize("is_async", [False, True])
def test_context_holds_off_a_stop_only_while_it_is_entered_and_left(is_async):
    def note(work=None):
        shields.append(running.is_shielded)

    @contextlib.contextmanager
    def context():
        note()
        yield
        note()

    def run():
        with running.running():
            finish(done(in_context(note, lambda: context, is_async=is_async)(None)))

    shields, running = [], RunningJob("job", None, 30, Mock(), Mock())
    contextvars.Context().run(run)
    assert shields == [True, False, True]


@pytest.mark.parametrize("kind", [contextlib.contextmanager, contextlib.asynccontextmanager])
def test_context_that_was_called_already_is_refused(kind):
    with pytest.raises(TypeError, match="without parentheses"):
        Jobs(Cluster(FEATURE_LEVEL).process(), context=kind(lambda: None)())

"""The recipes with every class of error: raised by user code, and returned by one request."""

import asyncio
import contextlib

import pytest

from clusterconsensus import ConsensusError, OutcomeUnknownError
from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.store.model.atomic_operations import Release, RenewLeases
from clusterconsensus.store.model.schedule_record import SCHEDULES, parse_record
from tests.store.virtual import in_virtual_time, started, stop
from tests.support.error_table import ERRORS, example, row_of
from tests.support.faults import application_errors

BLOCKS = {
    "lock": lambda store: store.lock("x", timeout=5),
    "semaphore": lambda store: store.semaphore("x", 1, timeout=5),
    "election": lambda store: store.election("x").lead(timeout=5),
    "group": lambda store: store.group("x").join("a", timeout=5),
    "double barrier": lambda store: store.double_barrier("x", 1, "a", timeout=5),
    "entry": lambda store: store.queue("x", max_tries=1).take(timeout=5),
    "tick": lambda store: store.schedule("x", every=1).claim(timeout=5),
}

REFUSALS = [each for each in ERRORS if each is not WaitTimeoutError]  # no request raises that


def is_transient(kind):
    return row_of(kind).advice == "retry" or row_of(kind).outcome == "UNKNOWN"


def fail_once(store, method, error, is_wanted=lambda request: True):
    """Make one request fail before it is sent. The result holds the error until then."""
    send, pending = getattr(store, method), [error]

    async def failing(request, **options):
        if pending and is_wanted(request):
            await asyncio.sleep(0.001)
            raise pending.pop()
        return await send(request, **options)

    setattr(store, method, failing)
    return pending


@pytest.mark.costly(3)
@pytest.mark.parametrize("kind", BLOCKS)
@in_virtual_time
async def test_error_in_a_block_reaches_its_caller_and_ends_the_lease(cluster, kind):
    async def fail(error):
        async with BLOCKS[kind](store):
            raise error

    store, errors = cluster.process(), application_errors()
    for error in errors:
        await store.queue("x").put("")
        assert await asyncio.gather(fail(error), return_exceptions=True) == [error]
        assert not [kv.key for kv in (await store.range("")).kvs if kv.lease], error
    if kind == "entry":
        letters = await store.queue("x").dead_letters()
        assert [(each.error.partition(":")[0], each.tries) for each in letters] == [
            (type(error).__name__, 1) for error in errors
        ]


@pytest.mark.essential
@pytest.mark.parametrize("time_limit", [None, 5])
@in_virtual_time
async def test_error_of_a_job_fails_only_its_entry(cluster, time_limit, caplog):
    async def job(entry):
        raise errors[int(entry.value)]

    errors, queue = application_errors(), cluster.process().queue("x", max_tries=1)
    for number in range(len(errors)):
        await queue.put(str(number))
    loop = asyncio.create_task(queue.run(job, time_limit=time_limit))
    await asyncio.sleep(1)  # too short for the pauses of an outage
    assert [each.error for each in await queue.dead_letters()] == [
        f"{type(error).__name__}: {error}".removesuffix(": ") for error in errors
    ]
    assert not loop.done()
    assert "waiting for the store" not in caplog.text
    await stop(loop)


@pytest.mark.slow
@in_virtual_time
async def test_error_of_a_job_fails_only_its_tick(cluster):
    async def job(tick):
        ticks.append(tick)
        if errors:
            raise errors.pop()

    errors, ticks, store = application_errors(), [], cluster.process()
    loop = await started(store.schedule("x", every=1).run(job, time_limit=5))
    await asyncio.sleep(0.4)
    while errors:
        await asyncio.sleep(1)
        assert parse_record(await store.entry(SCHEDULES + b"x")).outcome == "failed"
    await stop(loop)
    assert [each.previous for each in ticks[1:]] == [each.time for each in ticks[:-1]]


@in_virtual_time
async def test_holder_outlasts_any_failure_of_one_renewal(cluster):
    store = cluster.process()
    async with store.lock("x", ttl=3) as lock:
        for kind in ERRORS:
            error = example(kind)
            pending = fail_once(store, "change", error, lambda it: isinstance(it, RenewLeases))
            await asyncio.sleep(3.5)
            assert (pending, lock.held) == ([], True), kind
            del store.change


@in_virtual_time
async def test_release_is_repeated_after_transient_errors_only(cluster):
    for kind in REFUSALS:
        store, name = cluster.process(), kind.__name__
        with contextlib.suppress(ConsensusError):
            async with store.lock(name, ttl=100):
                pending = fail_once(
                    store, "change", example(kind), lambda it: isinstance(it, Release)
                )
        assert not pending
        assert bool(await store.lock(name).contenders()) != is_transient(kind), kind


@pytest.mark.slow
@pytest.mark.parametrize("source", ["queue", "schedule"])
@in_virtual_time
async def test_loop_outlasts_the_errors_that_may_pass_and_raises_the_others(cluster, source):
    async def job(work):
        done.append(work)

    also_pass = {"LeaseLostError", "QuotaExceededError", "WrongClusterError"}
    also_pass |= {"LeaseNotFoundError", "KeyNotFoundError"}  # a new lease is taken
    for kind in REFUSALS:
        store, name, done = cluster.process(), kind.__name__, []
        await store.queue(name).put("")
        recipe = store.queue(name) if source == "queue" else store.schedule(name, every=2)
        pending = fail_once(store, "change", example(kind))
        loop = asyncio.create_task(recipe.run(job))
        await asyncio.sleep(6)
        assert not pending
        if is_transient(kind) or name in also_pass:
            assert (loop.done(), bool(done)) == (False, True), kind
        else:
            assert type(loop.exception()) is kind
        await stop(loop)


@in_virtual_time
async def test_watch_of_a_recipe_continues_after_retryable_errors_only(cluster):
    for kind in ERRORS:
        store = cluster.process()
        fail_once(store, "ask_all", example(kind))
        async with contextlib.aclosing(store.group("x").watch()) as members:
            with pytest.raises(kind):
                await anext(members)
            expected = {} if row_of(kind).advice == "retry" else "ended"
            assert await anext(members, "ended") == expected, kind


@in_virtual_time
async def test_waiter_outlasts_the_retryable_errors_of_its_watch(cluster):
    async def failing(kind):
        raise example(kind)
        yield

    for kind in ERRORS:
        store, name = cluster.process(), kind.__name__
        await store.barrier(name).raise_()
        store.watch_range = lambda keys, kind=kind: failing(kind)
        waiter = await started(store.barrier(name).wait(timeout=100))
        await store.barrier(name).lower()
        [outcome] = await asyncio.gather(waiter, return_exceptions=True)
        passes = row_of(kind).advice == "retry" or name == "CompactedError"
        assert type(outcome) is (type(None) if passes else kind)


@in_virtual_time
async def test_entry_is_not_reported_as_done_unless_its_acknowledgement_is_confirmed(cluster):
    async def work(store, name, error):
        async with store.queue(name, ttl=100).take(timeout=0):
            fail_once(store, "change", error)

    for kind in ERRORS:
        store, name = cluster.process(), kind.__name__
        await store.queue(name).put("")
        [outcome] = await asyncio.gather(work(store, name, example(kind)), return_exceptions=True)
        assert (outcome is None) == (await store.queue(name).size() == 0), kind
        assert outcome is None or not is_transient(kind) or isinstance(outcome, OutcomeUnknownError)

"""The result backend stores, expires and watches results, also through outages."""

import asyncio
import math
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import celery
import pytest
from celery import exceptions, states
from celery.app.task import Context

from clusterconsensus.celery import Backend, result_watch, time_limits
from clusterconsensus.celery.result_watch import MAX_WATCHES, watch_values
from clusterconsensus.errors import NoMasterError, OutcomeUnknownError, SettingsError
from clusterconsensus.store import CompactedError, QuotaExceededError
from clusterconsensus.store.model.limits import MAX_OPERATIONS
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import TemporaryStore
from tests.celery_adapter.backend_support import application, fail_next
from tests.harness.waiting import until
from tests.support.error_table import example
from tests.support.patience import PATIENCE

new_settings = pytest.mark.skipif(celery.VERSION < (5, 7), reason="the setting is new in 5.7")


@pytest.fixture
def app(store):
    with application(result_expires=60) as app:
        yield app


def when_waiting(action):
    """Return options for ``get`` with which it calls ``action`` once, after its first read."""
    actions = [action]
    return {
        "timeout": PATIENCE,
        "interval": 1e-6,
        "on_interval": lambda: actions and actions.pop()(),
    }


def test_results_and_groups_expire(app, store):
    app.backend.mark_as_done("a", [1, "é"])
    app.GroupResult("g", [app.AsyncResult("a")]).save()
    store.advance(30)
    assert app.GroupResult.restore("g").get(timeout=PATIENCE) == [[1, "é"]]
    assert [kv.key for kv in store.range().kvs] == [b"celery/groups/g", b"celery/results/a"]
    store.advance(31)
    assert not store.range().kvs


@pytest.mark.parametrize(
    "expires",
    [None, 0, "0", 9999999999, 2**1024, math.inf, timedelta.max],
    ids=lambda each: repr(each)[:20],
)
def test_result_without_expiry_stays_until_it_is_forgotten(app, store, expires):
    app.conf.result_expires = expires
    app.backend.mark_as_done("a", 1)
    assert store.entry("celery/results/a").lease == 0
    app.AsyncResult("a").forget()
    assert app.AsyncResult("a").state == states.PENDING


@new_settings
def test_failure_has_its_own_expiry(app, store):
    app.conf.result_failure_expires = 600
    app.backend.mark_as_failure("a", KeyError("x"))
    app.backend.mark_as_done("b", 1)
    store.advance(100)
    assert [app.AsyncResult(id).state for id in "ab"] == [states.FAILURE, states.PENDING]


@new_settings
def test_compressed_result_can_exceed_the_limit(app):
    app.conf.result_compression = "gzip"
    app.backend.mark_as_done("a", "x" * 2**21)
    assert len(app.AsyncResult("a").result) == 2**21


def test_binary_result_is_unchanged(app):
    app.conf.update(result_serializer="pickle", result_accept_content=["pickle"])
    app.backend.mark_as_done("a", {bytes(range(256))})
    assert app.AsyncResult("a").get(timeout=PATIENCE) == {bytes(range(256))}


def test_result_above_the_limit_is_refused_with_the_limit(app):
    with pytest.raises(exceptions.BackendStoreError, match=r"1572864|1\.5 MiB"):
        app.backend.mark_as_done("a", "x" * 2**21)


@pytest.mark.parametrize("error", [QuotaExceededError, SettingsError])
def test_permanent_error_is_raised_with_its_reason(app, monkeypatch, error):
    fail_next(monkeypatch, "put_if", error("the reason"))
    with pytest.raises(exceptions.BackendStoreError, match="the reason"):
        app.backend.mark_as_done("a", 1)


def test_first_success_is_final(app):
    app.backend.mark_as_failure("a", KeyError())
    app.backend.mark_as_done("a", 1)
    app.backend.mark_as_started("a")
    app.backend.store_result("a", {"percent": 10}, None)  # ``update_state`` without a state
    app.backend.mark_as_failure("a", KeyError())
    app.backend.mark_as_done("a", 2)
    assert app.AsyncResult("a").result == 1


@pytest.mark.parametrize("is_applied", [False, True])
def test_success_outlasts_an_outage_and_the_soft_time_limit(app, monkeypatch, is_applied):
    errors = [example(OutcomeUnknownError), exceptions.SoftTimeLimitExceeded()]
    fail_next(monkeypatch, "put_if", *errors, *[NoMasterError()] * 50, is_applied=is_applied)
    app.backend.mark_as_done("a", 1, Context(id="a", hostname="worker"))
    assert app.AsyncResult("a").result == 1


def test_hard_time_limit_in_an_outage_waits_for_a_late_success(app, monkeypatch):
    app.use_fast_trace_task = True  # as in ``celery worker``
    fail_next(monkeypatch, "get", NoMasterError())
    monkeypatch.setattr(time_limits, "OUTAGE_RETRY_SECONDS", 0)
    late = time_limits.LATE_RESULT_SECONDS
    monkeypatch.setattr(time, "sleep", lambda s: s == late and app.backend.mark_as_done("a", 1))
    for id in "ab":
        app.backend.mark_as_failure(id, exceptions.TimeLimitExceeded(1))
    assert [app.AsyncResult(id).state for id in "ab"] == [states.SUCCESS, states.FAILURE]


STATE_WRITES = {
    "sent": lambda app, task: app.backend.store_result("a", None, "SENT"),
    "with a request": lambda app, task: app.backend.store_result(
        "a", None, "SENT", request=Context(id="a", task="name")
    ),
    "update": lambda app, task: task.update_state("a", "SENT"),
    "revoked": lambda app, task: app.backend.mark_as_revoked("a"),
    "failure": lambda app, task: app.backend.mark_as_failure("a", KeyError()),
    "eager": lambda app, task: task.apply(task_id="a", throw=True),
}


@pytest.mark.parametrize("write", STATE_WRITES)
def test_state_waits_for_an_outage_only_in_a_worker(app, monkeypatch, write):
    @app.task(bind=True, shared=False)
    def task(self):
        self.update_state(state="SENT")

    fail_next(monkeypatch, "put_if", *[NoMasterError("no master")] * 3)
    with pytest.raises(exceptions.BackendStoreError, match="no master"):
        STATE_WRITES[write](app, task)
    assert app.backend.get_state("a") == states.PENDING
    app.use_fast_trace_task = True  # as in ``celery worker``
    STATE_WRITES[write](app, task)
    assert app.backend.get_state("a") != states.PENDING


def test_read_in_an_outage_fails_except_within_a_task(app, monkeypatch):
    @app.task(shared=False)
    def read():
        return app.AsyncResult("a").state

    fail_next(monkeypatch, "get", *[NoMasterError("no master")] * 3)
    with pytest.raises(exceptions.BackendGetMetaError, match="no master"):
        read()
    app.use_fast_trace_task = True  # as in ``celery worker``
    assert read.apply().get() == states.PENDING


def test_get_reports_every_state_without_polling(app):
    app.backend.store_result("a", 0, "PROGRESS")
    seen = []
    with ThreadPoolExecutor() as pool:
        options = {"timeout": PATIENCE, "interval": 3600, "on_message": seen.append}
        waiter = pool.submit(app.AsyncResult("a").get, **options)
        until(lambda: seen)
        app.backend.store_result("a", 1, "PROGRESS")
        app.backend.forget("a")
        app.backend.store_result("a", 2, "PROGRESS")
        app.backend.mark_as_done("a", 3)
        assert waiter.result() == 3
    assert [meta["result"] for meta in seen] == [0, 1, 2, 3]


@pytest.mark.parametrize("size", [2, MAX_WATCHES + 2, 1000])
@pytest.mark.slow_with(size=[MAX_WATCHES + 2, 1000])
def test_group_returns_its_own_results_in_order(app, size):
    def finish():
        app.backend.mark_as_done("0 of another group", None)
        for number in reversed(range(1, size)):
            app.backend.mark_as_done(str(number), number)

    app.backend.mark_as_done("0", 0)
    group = app.GroupResult("g", [app.AsyncResult(str(number)) for number in range(size)])
    assert group.get(**when_waiting(finish)) == list(range(size))


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_get_times_out_and_can_be_repeated(app, timeout):
    result = app.AsyncResult("a")
    with pytest.raises(exceptions.TimeoutError):
        result.get(timeout=timeout, interval=3600)
    app.backend.mark_as_done("a", 1)
    assert result.get(timeout=timeout) == 1


def test_get_raises_the_exception_of_a_failed_parent(app):
    def fail(meta):
        app.backend.mark_as_failure("part", KeyError())

    app.backend.mark_as_failure("callback", exceptions.ChordError())
    result = app.AsyncResult("callback", parent=app.AsyncResult("part"))
    with pytest.raises(KeyError):
        result.get(timeout=PATIENCE, interval=3600, on_message=fail)


@pytest.mark.parametrize("error", [NoMasterError, CompactedError])
def test_watch_continues_after_an_error_without_repeating_values(error):
    async def main():
        async with TemporaryStore() as store:

            def fail(keys):
                raise example(error)

            store.watch_range = fail
            await store.put("a", "1")
            values = watch_values(store, [b"a", b"b"])
            assert [kv.value for kv in await anext(values)] == [b"1"]
            await store.put("b", "2")
            assert [kv.value for kv in await anext(values)] == [b"2"]
            await values.aclose()

    asyncio.run(main())


def test_get_continues_if_an_outage_hides_the_parents(app, monkeypatch):
    def begin_outage(meta):
        if meta["status"] == states.STARTED:
            app.backend.mark_as_done("a", 1)
            fail_next(monkeypatch, "get", NoMasterError())

    app.backend.mark_as_started("a")
    result = app.AsyncResult("a", parent=app.AsyncResult("parent"))
    assert result.get(timeout=PATIENCE, interval=1e-6, on_message=begin_outage) == 1


def test_get_fails_if_the_store_is_closed_meanwhile(app, store):
    with pytest.raises(exceptions.BackendGetMetaError, match="closed"):
        app.AsyncResult("a").get(**when_waiting(store.close))


def test_backend_works_in_an_event_loop(app):
    async def endpoint():
        app.backend.mark_as_done("a", 1)
        return app.AsyncResult("a").state, app.AsyncResult("a").get(timeout=PATIENCE)

    assert asyncio.run(endpoint()) == (states.SUCCESS, 1)


@pytest.mark.slow
def test_many_threads_wait_through_one_backend(app):
    results = [app.AsyncResult(str(number)) for number in range(1000)]
    with ThreadPoolExecutor(len(results)) as pool:
        values = pool.map(lambda result: result.get(timeout=5 * PATIENCE, interval=60), results)
        for result in results:
            app.backend.mark_as_done(result.id, result.id)
        assert list(values) == [result.id for result in results]


def test_outage_fails_the_writes_that_store_no_state(app, monkeypatch):
    for method, call in [
        ("put", app.GroupResult("g", []).save),
        ("delete", app.AsyncResult("a").forget),
    ]:
        fail_next(monkeypatch, method, example(OutcomeUnknownError))
        with pytest.raises(exceptions.BackendStoreError) as raised:
            call()
        assert "the message" not in str(raised.value)


def test_options_of_a_state_reach_celery(app, monkeypatch):
    fail_next(monkeypatch, "get", NoMasterError())  # storing a state needs no such read
    app.backend.mark_as_done("ignored", 1, store_result=False)
    app.backend.mark_as_failure("a", KeyError(), traceback="its traceback")
    with pytest.raises(exceptions.BackendGetMetaError):
        app.backend.get("a")
    assert app.AsyncResult("ignored").state == states.PENDING
    assert app.AsyncResult("a").traceback == "its traceback"
    assert isinstance(app.AsyncResult("a").get(timeout=PATIENCE, propagate=False), KeyError)


def test_success_outlasts_the_time_limit_of_gevent(app, monkeypatch):
    fail_next(monkeypatch, "put_if", type("Timeout", (BaseException,), {})())
    app.backend.mark_as_done("a", 1)
    assert app.AsyncResult("a").result == 1


def test_hard_time_limit_fails_a_started_task(app, monkeypatch):
    monkeypatch.setattr(time_limits, "LATE_RESULT_SECONDS", 0)
    app.backend.mark_as_started("a")
    app.backend.mark_as_failure("a", exceptions.TimeLimitExceeded(1))
    assert app.AsyncResult("a").state == states.FAILURE


@pytest.fixture
def waits(monkeypatch):
    """Provide the seconds of each wait for results, on a virtual clock. The first read takes 0."""

    def wait(seconds):
        waits.append(seconds if waits else 0)
        assert len(waits) < 10
        raise TimeoutError

    waits = []
    monkeypatch.setattr(result_watch, "Stream", lambda *_: Mock(next=wait))
    monkeypatch.setattr(result_watch, "time", Mock(monotonic=lambda: 100 + sum(waits)))
    return waits


@pytest.mark.parametrize("options", [{}, {"on_message": print}])
def test_get_calls_back_once_per_interval_until_its_timeout(app, waits, options):
    with pytest.raises(exceptions.TimeoutError):
        app.backend.wait_for_pending(
            app.AsyncResult("a"),
            timeout=5,
            interval=2,
            on_interval=lambda: waits.append(0),
            **options,
        )
    assert waits == [0, 2, 0, 2, 0, 1]


def test_wait_without_a_timeout_ends_after_its_iterations(app, waits):
    assert list(app.backend.get_many(["a"], max_iterations=3)) == []
    assert waits == [0, 0.5, 0.5, 0.5]


def test_mget_reads_pages_and_keeps_the_order_of_its_keys(app, store):
    ids = [str(number) for number in range(2 * MAX_OPERATIONS + 1)]
    stored = {ids[0], ids[MAX_OPERATIONS - 1], ids[MAX_OPERATIONS], ids[-1]}
    for id in stored:
        app.backend.mark_as_done(id, id)
    reads = wrapped(store).ask_all = Mock(wraps=wrapped(store).ask_all)
    values = app.backend.mget(map(app.backend.get_key_for_task, ids * 2))
    results = [value and app.backend.decode_result(value)["result"] for value in values]
    assert results == [id if id in stored else None for id in ids * 2]
    assert app.backend.mget([]) == []
    assert reads.call_count == 3


def test_mget_fails_in_an_outage(app, store):
    wrapped(store).ask_all = Mock(side_effect=NoMasterError("no master"))
    with pytest.raises(exceptions.BackendGetMetaError, match="no master"):
        app.backend.mget(["a"])


@pytest.mark.parametrize("expiry", [-1, math.nan, "1 day", "", (60,), timedelta(-1)])
@pytest.mark.parametrize(
    "name", ["result_expires", "result_failure_expires", "result_chord_expires"]
)
def test_invalid_expiry_is_refused_by_name(name, expiry):
    settings = {"result_failure_expires": 1, "result_chord_expires": 1, name: expiry}
    with pytest.raises(exceptions.ImproperlyConfigured, match=name):
        Backend(application(**settings))


@pytest.mark.parametrize(("expiry", "keys_left"), [("100", 0), (timedelta(0, 100), 0), (1e10, 3)])
def test_each_expiry_accepts_a_text_a_timedelta_and_a_huge_value(app, store, expiry, keys_left):
    app.conf.update(
        result_expires=expiry, result_failure_expires=expiry, result_chord_expires=expiry
    )
    app.backend.mark_as_done("a", 1)
    app.backend.mark_as_failure("b", KeyError())
    app.backend.apply_chord(("g", []), None)
    assert store.range().count == 3
    store.advance(200)
    assert store.range().count == keys_left


def test_expire_changes_the_expiry_of_an_existing_key(app, store):
    for key, seconds in {"later": 600, "never": None, "sooner": 1}.items():
        app.backend.set(key, "value")
        app.backend.expire(key=key, value=seconds)
    app.backend.expire("missing", 600)
    store.advance(2)
    assert app.backend.mget(["sooner", "missing"]) == [None, None]
    store.advance(100)
    assert app.backend.get("later") == b"value"
    store.advance(600)
    assert app.backend.mget(["later", "never"]) == [None, b"value"]

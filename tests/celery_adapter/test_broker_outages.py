"""Connecting and sending while the store does not respond."""

import asyncio
import random
import signal
from unittest.mock import AsyncMock, Mock

import pytest
from celery.app.task import Context
from kombu.exceptions import OperationalError

from clusterconsensus import NoMasterError, OutcomeUnknownError, SessionExpiredError
from clusterconsensus.celery import link
from clusterconsensus.store.recipes.queue import Queue
from clusterconsensus.sync.wrapper import wrapped
from tests.celery_adapter.broker_site import Site
from tests.support.patience import PATIENCE


class Outage:
    """Fails a number of requests, and counts those for whose timeout the caller would wait."""

    def __init__(self, store, monkeypatch):
        self.failures_left = 0
        self.timeouts = 0
        for name in ("ask_all", "change"):
            monkeypatch.setattr(store, name, self._failing(getattr(store, name)))
        for name in ("call_store", "call_in_loop"):
            monkeypatch.setattr(link, name, self._counting(getattr(link, name)))

    def _failing(self, request):
        async def fail_or_request(*arguments, **options):
            if self.failures_left:
                self.failures_left -= 1
                raise NoMasterError("no master")
            return await request(*arguments, **options)

        return fail_or_request

    def _counting(self, call):
        def call_and_count(*arguments, **options):
            try:
                return call(*arguments, **options)
            except OperationalError:
                self.timeouts += 1
                raise

        return call_and_count


@pytest.fixture
def outage(app, store, monkeypatch):
    monkeypatch.setattr(link, "PROBE_SECONDS", PATIENCE)
    monkeypatch.setattr(link, "PROBING_SECONDS", PATIENCE)
    monkeypatch.setattr("kombu.utils.functional.sleep", lambda seconds: None)
    app.conf.broker_connection_timeout = 1e-9  # as by default, it is below the store's timeout
    outage = Outage(wrapped(store), monkeypatch)
    yield outage
    outage.failures_left = 0


@pytest.fixture(params=["new", "connected", "declared", "rpc"])
def sender(request, app, store, outage):
    """Provide the application, with each state of its pooled connection."""
    if request.param == "rpc":
        app.conf.result_backend = "rpc://"
    if request.param != "new":
        app.send_task("earlier", queue="other" if request.param == "connected" else "celery")
        store.queue("celery:celery").clear()
    return app


def test_connection_check_fails_in_an_outage_and_passes_directly_after_it(app, outage):
    with app.connection() as connection:
        outage.failures_left = 100
        with pytest.raises(OperationalError, match="no master"):
            connection.ensure_connection(max_retries=2)
        outage.failures_left = 0
        assert connection.ensure_connection(max_retries=0).connected
    assert outage.timeouts == 1


def test_probe_does_not_wait_for_a_silent_store(app, store, outage, monkeypatch):
    def freeze(*_):
        monkeypatch.setattr(wrapped(store), "ask_all", lambda *_, **__: asyncio.Future())

    monkeypatch.setattr(link, "PROBE_SECONDS", 0.001)
    outage.failures_left = 1
    with app.connection() as connection, pytest.raises(OperationalError):
        connection.ensure_connection(freeze, max_retries=2)


def test_store_that_is_too_slow_for_a_probe_gets_a_full_timeout_later(app, outage, monkeypatch):
    clock = Mock(**{"monotonic.return_value": 0})

    def advance(*_):
        clock.monotonic.return_value += 0.6 * link.PROBING_SECONDS

    monkeypatch.setattr(link, "time", clock)
    outage.failures_left = 3
    with app.connection() as connection:
        connection.ensure_connection(advance)
    assert outage.timeouts == 2


def test_task_waits_for_the_store_on_a_connection_that_has_just_failed(app, outage, monkeypatch):
    monkeypatch.setattr("clusterconsensus.store.caller.waiting.OUTAGE_RETRY_SECONDS", 0)
    outage.failures_left = 3
    with app.connection() as connection:
        with pytest.raises(OperationalError):
            connection.ensure_connection(max_retries=0)
        monkeypatch.setattr(type(app), "current_worker_task", Mock(request=Context()))
        assert connection.ensure_connection(max_retries=0).connected


def test_delay_raises_after_one_timeout(sender, store, outage):
    outage.failures_left = 100
    with pytest.raises(OperationalError, match="no master"):
        sender.send_task("a")
    assert outage.timeouts == 1
    outage.failures_left = 0
    sender.send_task("b")
    assert store.queue("celery:celery").size() == 1


@pytest.mark.parametrize(("failures", "max_retries"), [(1, 3), (3, 3), (30, 40), (30, None)])
def test_delay_sends_once_if_the_outage_ends_within_its_policy(
    sender, store, outage, failures, max_retries
):
    outage.failures_left = failures
    sender.send_task("a", retry_policy={"max_retries": max_retries})
    assert store.queue("celery:celery").size() == 1


@pytest.mark.parametrize("command", ["ping", "revoke"])
def test_control_command_raises_after_one_timeout(app, outage, command):
    app.control.revoke("earlier")
    outage.failures_left = 100
    with pytest.raises(OperationalError, match="no master"):
        getattr(app.control, command)(["a"])
    assert outage.timeouts == 1


@pytest.mark.parametrize("seed", range(3))
def test_control_commands_raise_with_any_state_of_the_pool(sender, store, outage, seed):
    def ping(name):
        sender.control.ping([name])

    calls = [sender.control.revoke, sender.send_task, ping]
    for call in [calls[seed], *random.Random(seed).choices(calls, k=10)]:
        outage.failures_left = 100
        outage.timeouts = 0
        with pytest.raises(OperationalError, match="no master"):
            call("a")
        assert outage.timeouts <= 1
    outage.failures_left = 0
    sender.control.revoke("b")
    assert store.entry("celery/revoked/b")


def test_connection_check_fails_after_a_failed_send_and_after_a_close(app, outage):
    outage.failures_left = 100
    with app.connection() as connection:
        with pytest.raises(OperationalError):
            app.send_task("a", connection=connection)
        for _ in range(2):
            with pytest.raises(OperationalError):
                connection.ensure_connection(max_retries=1)
            connection.close()


def test_only_the_same_task_resumes_an_unknown_outcome(app, store, monkeypatch):
    unknown = OutcomeUnknownError("timed out", 1)
    put = AsyncMock(side_effect=[unknown, "id", "id", unknown])
    retry = Mock()
    monkeypatch.setattr(Queue, "_append", put)
    with app.connection_for_write() as connection:
        monkeypatch.setattr(link, "PROBE_SECONDS", PATIENCE)
        monkeypatch.setattr(connection.connect().link.store, "retry", retry)
        publish = connection.Producer().publish
        with pytest.raises(OperationalError, match="may have been sent"):
            publish("first", "q", headers={"id": "a"})
        for body, counts in [("other", (2, 0)), ("first", (2, 1)), ("first", (3, 1))]:
            publish(body, "q", headers={"id": "a"})
            assert (put.call_count, retry.call_count) == counts
        with pytest.raises(OperationalError, match="may have been sent"):
            publish("not a task", "q", retry=True)


def test_task_is_not_retried_if_its_outcome_cannot_be_determined(app, store, monkeypatch):
    put = AsyncMock(side_effect=SessionExpiredError("expired"))
    monkeypatch.setattr(Queue, "_append", put)
    errback = Mock()
    with pytest.raises(OperationalError, match="expired"):
        app.send_task("a", retry_policy={"errback": errback})
    assert (put.call_count, errback.call_count) == (1, 0)


@pytest.mark.slow
def test_longer_policy_sends_once_to_a_member_that_was_frozen(tmp_path):
    def thaw(error, interval):
        errors.append(str(error))
        member.send_signal(signal.SIGCONT)

    errors = []
    with Site(tmp_path) as site:
        site.send("earlier")
        member = site.served.processes["a"]
        member.send_signal(signal.SIGSTOP)
        site.send("a", retry_policy={"max_retries": 100, "errback": thaw})
        assert "may have been sent" in errors[0]
        assert site.store.queue("celery:celery").size() == 2

"""Any number of beats send each tick at most once."""

import random
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from celery.beat import Service
from celery.exceptions import ImproperlyConfigured, OperationalError
from celery.schedules import crontab

from clusterconsensus.celery import beat as beat_module
from clusterconsensus.errors import (
    NoMasterError,
    OutcomeUnknownError,
    SettingsError,
    StorageError,
    WrongClusterError,
)
from clusterconsensus.store import RequestTooLargeError
from tests.celery_adapter.backend_support import application, fail_next
from tests.support.error_table import example

START = datetime(2030, 1, 1, 23, 57, 30, tzinfo=UTC)
DAY = 24 * 3600
URL = "clusterconsensus://"


class Hosts:
    """Beats on a common virtual clock, with the times at which they have sent tasks."""

    def __init__(self):
        self.seconds, self.sent = 0, []

    def start(self, schedule=60, skew=lambda: 0, names="a", **settings):
        entries = {name: {"task": name, "schedule": schedule} for name in names}
        app = application(beat_schedule=entries, **settings)
        app.now = lambda: (START + timedelta(0, self.seconds + skew())).astimezone(app.timezone)
        app.send_task = lambda *_, **options: self.sent.append(self.seconds)
        beat = Service(app, scheduler_cls="clusterconsensus").get_scheduler()
        self.run(self.seconds, beat)
        return beat

    def run(self, seconds, *beats):
        self.seconds = seconds
        for beat in beats:
            assert any(beat.tick() > 0 for _ in range(5)), "the beat never sleeps"


@pytest.fixture
def hosts(store):
    return Hosts()


def test_three_beats_send_each_interval_once(hosts):
    beats, rng = [hosts.start(names="ab") for _ in range(3)], random.Random(1)
    for seconds in range(0, 200, 10):
        hosts.run(seconds, *rng.sample(beats, 2))
    assert hosts.sent == [60, 60, 120, 120, 180, 180]
    assert beats[0].tick() == 50


def test_crontab_is_sent_once_although_clocks_differ_slightly(hosts, caplog):
    beats = [
        hosts.start(crontab(), lambda skew=skew: skew, timezone="Asia/Tokyo") for skew in (-2, 0, 2)
    ]
    for seconds in range(0, 220, 2):
        hosts.run(seconds, *beats)
    assert hosts.sent == [28, 88, 148, 208]
    assert "in the future" not in caplog.text


def test_beat_that_freezes_before_its_claim_sends_nothing(hosts):
    def is_due(entry):
        hosts.run(60, other)
        return entry.is_due()

    frozen, other = hosts.start(), hosts.start()
    frozen.is_due = is_due
    hosts.run(60, frozen)
    assert hosts.sent == [60]


def test_first_start_and_last_run_survive_restarts(hosts):
    for hosts.seconds in 0, 40, 60, 100, 120, 1000, 1010:
        beat = hosts.start()
    assert hosts.sent == [60, 120, 1000]
    assert beat.schedule["a"].total_run_count == 3


def test_crontab_is_sent_once_across_restarts(hosts):
    for hosts.seconds in 0, 149, 150, 151, DAY, 3 * DAY, 3 * DAY + 1:
        hosts.start(crontab(minute=0, hour=9), timezone="Asia/Tokyo")
    assert hosts.sent == [150, 3 * DAY]


def test_beat_writes_nothing_between_ticks_and_tolerates_a_small_skew(hosts, store, caplog):
    hosts.start(skew=lambda: 2)
    revision = store.range().revision
    hosts.run(30, hosts.start())
    assert store.range().revision == revision
    assert "in the future" not in caplog.text


def test_restored_key_repeats_no_tick(hosts, store):
    beat = hosts.start()
    backup = store.get("celery/beat/a")
    hosts.seconds = 60
    beat.tick()
    store.put("celery/beat/a", backup)
    hosts.run(61, beat)
    assert hosts.sent == [60]


@pytest.mark.parametrize("is_applied", [False, True])
def test_claim_with_an_unknown_outcome_loses_no_tick(hosts, monkeypatch, is_applied):
    beat = hosts.start()
    fail_next(monkeypatch, "put_if", example(OutcomeUnknownError), is_applied=is_applied)
    hosts.run(60, beat)
    assert hosts.sent == [60]


@pytest.mark.parametrize("survivor", [0, 1])
def test_clock_far_ahead_is_reported_and_the_remedy_works(hosts, store, caplog, survivor):
    skew = DAY
    beats = hosts.start(), hosts.start(skew=lambda: skew)
    hosts.run(60, beats[0])
    assert "86340 s in the future" in caplog.text
    assert "'celery/beat/a'" in caplog.text
    skew = 0
    store.delete("celery/beat/a")
    for seconds in 70, 130:
        hosts.run(seconds, beats[survivor])
    assert hosts.sent[-1] == 130


def test_error_of_one_entry_is_logged_and_retried(hosts, monkeypatch, caplog):
    beat = hosts.start(names="ab")
    fail_next(monkeypatch, "put_if", RequestTooLargeError("the key is too long"))
    hosts.run(60, beat)
    hosts.run(70, beat)
    assert hosts.sent == [60, 70]
    assert "the key is too long" in caplog.text


@pytest.mark.parametrize("error", [SettingsError, StorageError, WrongClusterError])
def test_wrong_variable_ends_the_beat(hosts, monkeypatch, error):
    monkeypatch.setattr(WrongClusterError, "is_permanent", True)
    fail_next(monkeypatch, "entry", error("the variable"))
    with pytest.raises(OperationalError, match="the variable"):
        hosts.start()


def test_key_expires_only_if_its_entry_was_removed(hosts, store):
    hosts.start(60 * DAY, names="ab")
    for day in 20, 40, 60:
        store.advance(20 * DAY)
        hosts.seconds = day * DAY
        hosts.start(60 * DAY)
    assert hosts.sent == [60 * DAY]
    assert [kv.key for kv in store.range().kvs] == [b"celery/beat/a"]


def test_backend_without_expiry_gets_its_cleanup(hosts, monkeypatch):
    monkeypatch.setattr("clusterconsensus.celery.backend.Backend.supports_autoexpire", False)
    assert "celery.backend_cleanup" in hosts.start().schedule


def test_beat_reads_only_when_due_and_then_waits_for_an_outage(hosts, monkeypatch):
    beat = hosts.start(DAY, beat_max_loop_interval=200)
    monkeypatch.setattr(beat, "key_of", visits := Mock(wraps=beat.key_of))
    for hosts.seconds, sleep, count in [(0, 200, 0), (299, 1, 0), (300, 200, 1), (250, 200, 2)]:
        assert (beat.tick(), visits.call_count) == (sleep, count)
    fail_next(monkeypatch, "entry", NoMasterError())
    hosts.run(DAY, beat)
    assert hosts.sent == [DAY]


def test_replaced_entry_is_visited_at_once_and_sent_with_the_beats_producer(hosts):
    beat = hosts.start(DAY)
    beat.add(name="a", task="a", schedule=10)
    beat.app.send_task = send = Mock()
    hosts.run(10, beat)
    assert send.call_args.kwargs["producer"] is beat.producer


def test_entry_keeps_the_last_run_that_another_scheduler_has_saved(hosts):
    beat = hosts.start(names="")
    beat.add(
        name="a", task="a", schedule=60, last_run_at=START - timedelta(0, 50), total_run_count=3
    )
    for seconds in 0, 10:
        hosts.run(seconds, beat)
    assert (hosts.sent, beat.schedule["a"].total_run_count) == ([10], 4)


def test_time_of_a_slow_send_is_not_slept_again(hosts):
    beat = hosts.start()
    beat.app.send_task = lambda *_, **options: setattr(hosts, "seconds", 65)
    hosts.seconds = 60
    assert [beat.tick(), beat.tick()] == [0, 55]


@pytest.mark.parametrize(("skew", "sleep"), [(0.5, 0.5), (100, beat_module.RETRY_SECONDS)])
def test_last_run_in_the_future_is_read_again_soon(hosts, skew, sleep):
    hosts.start(skew=lambda: skew)
    assert hosts.start().tick() == sleep


def test_entry_that_is_never_due_again_is_no_error(hosts):
    beat = hosts.start(beat_max_loop_interval=200)
    beat.is_due, hosts.seconds = lambda entry: (False, None), 60
    assert beat.tick() == 200


@pytest.mark.parametrize(
    ("broker", "backend", "key"),
    [
        (f"{URL}?namespace=shop", f"{URL}?namespace=blog", b"celery.shop/beat/a"),
        ([f"{URL}?namespace=shop"], None, b"celery.shop/beat/a"),
        (URL, f"{URL}?namespace=blog", b"celery/beat/a"),
        ("memory://", f"{URL}?namespace=blog", b"celery.blog/beat/a"),
        ("memory://", "cache+memory://", b"celery/beat/a"),
    ],
)
def test_beat_uses_the_brokers_url_before_the_backends(hosts, store, broker, backend, key):
    hosts.start(broker_url=broker, result_backend=backend, result_expires=None)
    assert [kv.key for kv in store.range().kvs] == [key]


def test_namespaces_separate_entries_of_the_same_name(hosts):
    beats = [hosts.start(result_backend=f"{URL}?namespace={name}") for name in "xxy"]
    hosts.run(60, *beats)
    assert hosts.sent == [60, 60]


def test_invalid_url_ends_the_beat(hosts):
    with pytest.raises(ImproperlyConfigured, match="namespace"):
        hosts.start(broker_url=f"{URL}?namespace=a/b")


def test_tick_in_an_outage_of_another_broker_is_sent_after_it(hosts, monkeypatch):
    def channel():
        if hosts.seconds < 90:
            raise beat.connection.connection_errors[0]("the broker is down")
        return Mock()

    def sleep(seconds):
        hosts.seconds += seconds

    beat = hosts.start()
    monkeypatch.setattr(beat.connection, "channel", channel)
    monkeypatch.setattr(beat_module, "sleep", sleep)
    hosts.run(60, beat)
    assert hosts.sent == [90]

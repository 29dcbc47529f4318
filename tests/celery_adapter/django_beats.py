"""Tests of the scheduler for django-celery-beat. ``make beat`` runs them."""

import cProfile
import pstats
import random
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from unittest.mock import Mock, patch

import msgspec
import pytest
from django import db
from django.db.models import Value
from django.db.models.signals import post_save
from django.test import override_settings
from freezegun import freeze_time

from clusterconsensus.celery.stores import access_for
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.sync.wrapper import bridge_of, wrapped
from tests.celery_adapter.beat_project import (
    OUTAGES,
    START,
    Project,
    at,
    every,
    failing,
    models,
    once,
    released_modules,
    rows,
    save,
    update,
)
from tests.support.searches import how_many
from tests.system.cluster_lifecycle.releases import unpacked

DAY = 24 * 3600
MINUTELY = {"a": {"task": "a", "schedule": 60}}


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return released_modules(unpacked("0417d319", tmp_path_factory))


@pytest.fixture(scope="module")
def clock():
    import_module("clusterconsensus.celery.beat")  # its structs need the real class ``datetime``
    # msgspec encodes no subclass of datetime, such as freezegun's.
    encode = partial(msgspec.json.encode, enc_hook=lambda time: time.isoformat())
    with freeze_time(START) as frozen, patch("msgspec.json.encode", encode):
        yield frozen


@pytest.fixture
def project(store, clock, caplog):
    yield Project(clock)
    assert not [each for each in caplog.get_records("call") if "failed to schedule" in each.msg]


@pytest.fixture
def old_scheduler(release, store):
    """The Django scheduler of 0.10.0."""
    stores, _, django_beat = release
    with store.redirect(stores.get_store()):
        yield django_beat.DatabaseScheduler


def test_restarts_neither_delay_nor_repeat_a_configured_entry(project):
    project.app.conf.beat_schedule = MINUTELY
    for seconds, sent in [(0, []), (40, []), (60, ["a"]), (70, []), (120, ["a"])]:
        project.move_to(seconds)
        assert project.run(seconds, project.start(), project.start()) == sent


def test_paused_row_counts_its_interval_from_the_resumption(project):
    save("a", **every(60))
    beats = project.start(), project.start()
    assert project.run(60, *beats) == ["a"]
    save("a", enabled=False)
    assert project.run(400, *beats) == []
    save("a", enabled=True)
    assert project.run(459, *beats) == []
    assert project.run(460, *beats) == ["a"]


@pytest.mark.parametrize("edit", [save, update])
def test_one_off_task_is_sent_once_each_time_it_is_enabled(project, edit):
    save("a", **once(5))
    beats = project.start(), project.start()
    for seconds in 5, 25:
        assert project.run(seconds - 1, *beats) == []
        assert project.run(seconds, *beats) == ["a"]
        assert project.run(seconds + 9, *beats, project.start()) == []
        assert not rows.get().enabled
        edit("a", enabled=True, **once(25))


def test_one_off_task_with_a_counted_run_is_disabled_and_not_sent(project):
    save("a", total_run_count=1, start_time=at(10), **once(20))
    beat = project.start()
    for seconds, is_enabled in [(9, True), (10, False), (20, False)]:
        assert project.run(seconds, beat) == []
        assert rows.get().enabled == is_enabled
    assert rows.get().total_run_count == 0


@pytest.mark.parametrize("reset", [{}, {"total_run_count": 0}])
def test_resumed_row_is_sent_at_its_new_start_time(project, reset):
    save("a", start_time=at(0), **every(30 * DAY))
    beats = project.start(), project.start()
    assert project.run(1, *beats) == ["a"]
    save("a", enabled=False)
    save("a", enabled=True, start_time=at(10), **reset)
    assert [project.run(seconds, *beats) for seconds in (9, 10, 11)] == [[], ["a"], []]


@pytest.mark.parametrize(("last_run", "due"), [(20, 80), (500, 560)])
def test_edited_last_run_is_obeyed(project, last_run, due):
    save("a", **every(60))
    beat = project.start()
    assert project.run(60, beat) == ["a"]
    save("a", last_run_at=at(last_run))
    assert project.run(min(due - 1, 130), beat) == []
    assert project.run(due, beat) == ["a"]


EDITS = {
    "deleted": lambda: rows.get().delete(),
    "disabled": lambda: save("a", enabled=False),
    "disabled without notice": lambda: rows.update(enabled=False),
    "postponed": lambda: update("a", start_time=at(200)),
}


@pytest.mark.parametrize("schedule", [once, every])
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("step", OUTAGES)
def test_row_that_is_edited_in_an_outage_is_neither_sent_nor_saved(project, step, edit, schedule):
    def meanwhile():
        project.move_to(190)
        EDITS[edit]()
        edited.extend(rows.values())

    edited = []
    save("a", **schedule(180))
    beat = project.start()
    project.run(0, beat)
    project.move_to(180)
    project.tick_with_outage(beat, step, meanwhile)
    assert project.run(191, beat) == []
    beat.sync()
    assert list(rows.values()) == edited
    assert project.run(200, beat) == (["a"] if edit == "postponed" else [])


@pytest.mark.parametrize("step", OUTAGES)
def test_row_that_expires_in_an_outage_is_disabled_and_not_sent(project, step):
    save("a", expires=at(70), **every(60))
    beat = project.start()
    project.run(0, beat)
    project.move_to(60)
    project.tick_with_outage(beat, step, lambda: project.move_to(70))
    assert project.run(70, beat) == []
    assert not rows.get().enabled


@pytest.mark.parametrize("schedule", [once, every])
def test_edit_just_before_the_update_is_obeyed_and_costs_no_tick(project, schedule):
    def edit_first(execute, sql, *arguments):
        if sql.startswith("UPDATE") and edits:
            save("a", **edits.pop())
        return execute(sql, *arguments)

    edits = [{"task": "b", "last_run_at": at(0)}]
    save("a", **schedule(60))
    with db.connection.execute_wrapper(edit_first):
        assert project.run(60, project.start()) == ["b"]


@pytest.mark.parametrize("schedule", [once, every])
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("order", [1, -1])
def test_restart_of_the_database_sends_each_task_once(project, schedule, is_applied, order):
    for name in "abc":
        save(name, **schedule(60))
    beats = [project.start(), project.start()]
    with failing("UPDATE", is_applied=is_applied):
        assert project.run(60, beats[0]) == []
    with failing("SELECT", error=db.InterfaceError):
        assert project.run(70, *beats) == []
    assert project.run(80, *beats[::order]) == ["a", "b", "c"]
    assert project.run(90, *beats, project.start()) == []


@pytest.mark.parametrize("schedule", [once, every])
def test_claimed_run_waits_for_a_store_that_returns_after_the_database(project, schedule):
    def in_outage_of_store():
        assert project.sent == []
        assert rows.values().get() == unsent

    save("a", **schedule(60))
    unsent = rows.values().get()
    project.app.conf.broker_url = "clusterconsensus://"
    beat = project.start()
    with beat.connection:
        with failing("UPDATE"):
            project.run(60, beat)
        project.move_to(70)
        project.tick_with_outage(beat, "read", in_outage_of_store)
        assert project.run(80, beat) == ["a"]


@pytest.mark.parametrize("schedule", [once, every])
def test_database_that_stores_whole_seconds_gets_each_run_once(project, schedule):
    def truncate(execute, sql, values, *arguments):
        if sql.startswith(("INSERT", "UPDATE")):
            values = [each[:19] if str(each).startswith("2030-") else each for each in values]
        return execute(sql, values, *arguments)

    with db.connection.execute_wrapper(truncate):
        project.move_to(0.5)
        save("a", **schedule(60))
        beats = project.start(), project.start()
        assert rows.get().date_changed == at(0)
        assert project.run(60.7, *beats) == ["a"]
        assert project.run(70, *beats, project.start()) == []


def test_subclass_can_filter_annotate_and_change_its_entries(project):
    class Custom(type(project.start())):
        def enabled_models_qs(self):
            return super().enabled_models_qs().filter(queue=None).annotate(site=Value("east"))

        def all_as_schedule(self):
            entries = super().all_as_schedule()
            for entry in entries.values():
                entry.task += f"@{entry.model.site}"
            return entries

    for name in "ab":
        save(name, **every(60))
    beat = project.start(Custom)
    assert project.run(60, beat) == ["a@east", "b@east"]
    project.move_to(120)
    project.tick_with_outage(beat, "claim", lambda: save("a", queue="west"))
    assert project.run(120, beat) == ["b@east"]


@pytest.mark.parametrize("edit", EDITS)
def test_edit_whose_lock_delays_the_update_is_obeyed(project, edit):
    def edit_first(execute, sql, *arguments):
        if sql.startswith("UPDATE") and edits:
            edits.pop()()
        return execute(sql, *arguments)

    edits = [EDITS[edit]]
    save("a", **once(60))
    with db.connection.execute_wrapper(edit_first):
        assert project.run(60, project.start()) == []


def test_late_undo_of_a_claim_keeps_a_newer_run(project, store):
    save("a", **every(60))
    late, other = project.start(), project.start()
    with failing("UPDATE"):
        project.run(60, late)
    assert project.run(120, other) == ["a"]
    newer_run = store.get("celery/beat/a")
    assert project.run(121, late) == []
    assert store.get("celery/beat/a") == newer_run


def test_one_off_task_is_sent_although_its_beat_died_after_the_claim(project):
    save("a", **once(60))
    with failing("UPDATE"):
        project.run(60, project.start())
    assert project.run(63, project.start()) == ["a"]


def test_refused_update_is_logged_and_costs_no_tick(project, caplog):
    save("a", **every(60))
    beat = project.start()
    with failing("UPDATE", error=db.InternalError):
        assert project.run(60, beat) == []
    assert "failed to schedule 'a'" in caplog.text
    caplog.clear()
    assert project.run(70, beat) == ["a"]


def test_failed_reload_is_repeated(project):
    beat = project.start()
    project.move_to(1)
    save("a", **once(2))
    with failing('"total_run_count"'):
        assert project.run(2, beat) == []
    assert project.run(4, beat) == ["a"]


def test_applications_save_of_a_stale_row_repeats_no_tick(project):
    save("a", start_time=at(0), **every(60))
    beat = project.start()
    for seconds in 60, 120, 180:
        stale = rows.get()
        assert project.run(seconds, beat) == ["a"]
        if seconds != 120:
            stale.save()
        assert project.run(seconds + 1, beat, project.start()) == []


def test_receiver_can_delete_a_finished_one_off_task(project):
    def delete(instance, **_):
        if not instance.enabled:
            instance.delete()

    save("a", **once(1))
    post_save.connect(delete, models.PeriodicTask)
    try:
        assert project.run(1, project.start()) == ["a"]
    finally:
        post_save.disconnect(delete, models.PeriodicTask)
    assert not rows.exists()


ZONES = ["UTC", "Asia/Tokyo", "America/Chicago"]


@contextmanager
def without_time_zones(project, zone, is_aware=False):
    def local_now():
        return datetime.now(UTC).astimezone(project.app.timezone).replace(tzinfo=None)

    project.app.conf.timezone = zone
    with (
        override_settings(USE_TZ=False, DJANGO_CELERY_BEAT_TZ_AWARE=is_aware, TIME_ZONE=zone),
        patch("django.utils.timezone.now", local_now),
    ):
        yield


@pytest.mark.parametrize("zone", [None, *ZONES])
def test_clock_far_ahead_is_reported_and_the_remedy_works(project, store, caplog, zone):
    with without_time_zones(project, zone) if zone else nullcontext():
        save("a", **every(60))
        assert project.run(DAY, project.start()) == ["a"]
        beat = project.start()
        assert project.run(60, beat) == []
        assert "86340 s in the future" in caplog.text
        store.delete("celery/beat/a")
        assert [project.run(seconds, beat) for seconds in (70, 130, 131)] == [[], ["a"], []]


@pytest.mark.parametrize("zone", [None, "Asia/Tokyo", "America/Chicago"])
@pytest.mark.parametrize("is_configured", [False, True])
def test_remedy_for_a_wrong_clock_works_although_the_row_is_saved_again(
    project, store, caplog, is_configured, zone
):
    def save_and_restart(seconds):
        project.move_to(seconds)
        if not is_configured:  # otherwise the start saves the row
            save("a", description=f"edited at {seconds}")
        return project.start()

    with without_time_zones(project, zone) if zone else nullcontext():
        if is_configured:
            project.app.conf.beat_schedule = {"a": {"task": "a", "schedule": 60}}
        else:
            save("a", **every(60))
        beat = project.start()
        assert project.run(0, beat) == []
        for start in (0, 200):  # the second incident replaces the evidence of the first
            caplog.clear()
            assert project.run(DAY, beat) == ["a"]
            assert project.run(start + 60, save_and_restart(start + 50)) == []
            assert "in the future" in caplog.text
            store.delete("celery/beat/a")
            beat = save_and_restart(start + 65)
            sent = [project.run(start + seconds, beat) for seconds in (70, 130, 131)]
            assert sent == [[], ["a"], []]


@pytest.mark.parametrize("has_run_again", [False, True])
@pytest.mark.parametrize("fields", [{}, {"total_run_count": 0}])
def test_row_can_be_postponed_after_the_recovery_from_a_wrong_clock(
    project, store, fields, has_run_again
):
    save("a", **every(60))
    assert project.run(DAY, project.start()) == ["a"]
    beat = project.start()
    assert project.run(60, beat) == []
    store.delete("celery/beat/a")
    assert project.run(70, beat) == []
    if has_run_again:
        assert project.run(130, beat) == ["a"]
    save("a", last_run_at=at(1000), **fields)
    assert [project.run(seconds, beat) for seconds in (140, 200, 1059, 1060)] == [[], [], [], ["a"]]


def test_wrong_clock_is_reported_on_a_full_store_and_stops_no_other_row(project, store, caplog):
    save("a", **every(60))
    assert project.run(DAY, project.start()) == ["a"]
    project.move_to(1)
    save("b", **every(60))
    copy = "celery/beat-future/a"
    beat = project.start()
    assert project.run(61, beat) == ["b"]
    written = store.entry(copy)
    assert (project.run(80, beat), store.entry(copy)) == ([], written)  # it is written only once
    store.delete(copy)
    bridge_of(store).call(lambda: wrapped(store).change(SetQuota(100)))
    caplog.clear()
    assert project.run(121, beat) == ["b"]
    assert ("beat does not send 'a'" in caplog.text, store.get(copy)) == (True, None)


@pytest.mark.parametrize("is_aware", [False, True])
@pytest.mark.parametrize("zone", ZONES)
def test_project_without_time_zones_sends_and_saves_its_runs(project, zone, is_aware):
    with without_time_zones(project, zone, is_aware):
        save("a", **every(60))
        beats = project.start(), project.start()
        sent = [project.run(seconds, *beats) for seconds in (59, 60, 119, 120)]
        assert sent == [[], ["a"], [], ["a"]]
        beats[0].sync()
        assert (rows.get().last_run_at, rows.get().total_run_count) == (at(120), 2)


def test_edit_costs_no_request_and_at_most_twice_the_stock_schedulers_calls(project):
    def calls_of_tick(beat):
        with cProfile.Profile() as profile:
            beat.tick()
        return pstats.Stats(profile).total_calls

    daily = every(DAY)
    rows.bulk_create(models.PeriodicTask(name=str(n), task="a", **daily) for n in range(100))
    project.app.conf.beat_schedule = MINUTELY
    ours, stock = project.start(), project.start("django")
    project.run(1, ours, stock)
    save("7", task="b")
    with patch.dict(vars(access_for(None).store), entry=(read := Mock())):
        assert calls_of_tick(ours) <= 2 * calls_of_tick(stock)
    read.assert_not_called()


# -- the comparison with django-celery-beat's own scheduler


def edit_randomly(rng, now):
    name = rng.choice("abcd")
    soon = now + rng.randrange(1, 60)
    if name in "ab":
        schedule = once(soon)
    elif name == "c":
        schedule = every(rng.choice([20, 50, 400]))
    else:
        # Between a start time and the next match, the stock scheduler sends only after a reload.
        soon += 119.5 - soon % 120
        minute = rng.choice(["*", "*/2"])
        schedule = {"crontab": models.CrontabSchedule.objects.create(minute=minute)}
    if not rows.filter(name=name).exists():
        save(name, start_time=rng.choice([None, at(soon)]), **schedule)
        return
    edit = partial(rng.choice([save, update]), name)
    edits = [
        rows.get(name=name).delete,
        partial(edit, enabled=False, last_run_at=None),
        partial(edit, enabled=True, expires=None),
        partial(edit, enabled=True, expires=None, **schedule),
        partial(edit, enabled=True, expires=None, start_time=at(soon)),
        partial(edit, task=f"{name}{now}"),
        partial(edit, expires=at(now), start_time=None),
    ]
    rng.choice(edits)()


def history(project, seed, run_step):
    """Return what was sent and saved after each of many random edits."""

    def edit(now):
        project.move_to(now)
        for _ in range(rng.randrange(3)):
            edit_randomly(rng, now)

    rng = random.Random(seed)
    fields = "name", "task", "enabled", "last_run_at", "total_run_count", "start_time"
    steps = []
    now = 0
    for _ in range(40):
        now += rng.randrange(1, 30)
        project.move_to(now)
        now += rng.randrange(4, 30)
        sent = run_step(now, partial(edit, now))
        steps.append((now, sent, list(rows.order_by("name").values_list(*fields))))
    return steps


@pytest.mark.parametrize("seed", range(how_many(2, 10, "BEAT_SEEDS")))
def test_beats_with_outages_send_and_save_the_same_as_the_stock_scheduler(project, seed):
    def run_ours(now, edit):
        rng.shuffle(beats)
        project.tick_with_outage(beats[0], rng.choice(OUTAGES), edit)
        return project.run(now, *beats)

    def run_stock(now, edit):
        """The reference is a beat that was stopped during the outage."""
        edit()
        beat = project.start("django")
        sent = project.run(now, beat)
        beat.sync()
        return sent + project.run(now, project.start("django"))  # disables its one-off tasks

    rng = random.Random(seed)
    beats = [project.start(), project.start()]
    ours = history(project, seed, run_ours)
    project = Project(project.clock)
    assert ours == history(project, seed, run_stock)
    assert any(sent for _, sent, _ in ours)


# -- the data that beats of 0.10.0 have left


@pytest.mark.parametrize("is_configured", [False, True])
@pytest.mark.parametrize("saves_first_run", [False, True])
def test_unsaved_last_run_of_an_old_beat_survives(
    project, old_scheduler, is_configured, saves_first_run
):
    save("a", **every(60))
    project.app.conf.beat_schedule = MINUTELY if is_configured else {}
    old = project.start(old_scheduler)
    if not saves_first_run:
        old.sync = Mock()
    assert [project.run(seconds, old) for seconds in (60, 120, 130)] == [["a"], ["a"], []]
    assert rows.get().total_run_count < 2
    new = project.start()
    assert [project.run(seconds, new) for seconds in (130, 179, 180)] == [[], [], ["a"]]
    assert rows.get().total_run_count == 3


def test_one_off_task_that_an_old_beat_has_sent_is_only_disabled(project, old_scheduler):
    save("a", **once(60))
    unsaved = rows.values().get()
    assert project.run(60, project.start(old_scheduler)) == ["a"]
    rows.update(**unsaved)
    assert project.run(70, project.start()) == []
    assert not rows.get().enabled

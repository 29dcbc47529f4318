"""Runs several schedulers of django-celery-beat on one database, on a virtual clock."""

from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import django
from celery.beat import Service
from django.conf import settings
from django.core.management import call_command

from clusterconsensus.celery.stores import access_for
from clusterconsensus.testing import BlockingTemporaryStore
from tests.celery_adapter.backend_support import application

START = datetime.now(UTC)
clock, sent = [0], []


def now(*_):
    return START + timedelta(seconds=clock[0])


def run(seconds, *beats):
    """Return the tasks that the beats send at a time."""
    clock[0] = seconds
    sent.clear()
    for _ in range(5):
        waits = [beat.tick() for beat in beats]
    assert all(waits)
    return sent


def check(app, models):
    def start(seconds):
        clock[0] = seconds
        return Service(app, scheduler_cls="clusterconsensus-django").get_scheduler()

    def edit(seconds, name, **fields):
        clock[0] = seconds
        models.PeriodicTask.objects.update_or_create(name=name, task=name, defaults=fields)

    assert run(0, start(0)) == []
    beats = start(40), start(40)  # a restart does not delay the first run
    assert run(40, *beats) == []
    assert run(60, *beats) == ["minutely"]
    assert run(120, *reversed(beats)) == ["minutely"]
    assert run(180, *beats) == ["minutely"]

    beats = start(190), start(190)  # the database lacks the last run
    assert run(190, *beats) == []
    assert run(240, *beats) == ["minutely"]

    edit(250, "minutely", enabled=False)
    assert run(400, *beats) == []
    edit(410, "minutely", enabled=True)
    assert run(410, *beats) == []
    assert run(470, *beats) == ["minutely"]

    for seconds in 480, 500:
        due = models.ClockedSchedule.objects.create(clocked_time=START + timedelta(0, seconds + 5))
        edit(seconds, "once", clocked=due, one_off=True, enabled=True)
        assert run(seconds + 1, *beats) == []
        assert run(seconds + 5, *beats) == ["once"], (seconds, sent)
        assert run(seconds + 9, *beats, start(seconds + 9)) == []
        assert not models.PeriodicTask.objects.get(name="once").enabled


def main():
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database})
    schedule = {"minutely": {"task": "minutely", "schedule": 60}}
    app = application(beat_schedule=schedule, result_expires=None)
    app.now, app.send_task = now, lambda name, *_, **options: sent.append(name)
    app.set_current()
    with patch("django.utils.timezone.now", now):
        django.setup()
        call_command("migrate", verbosity=0)
        from django_celery_beat import models, schedulers

        schedulers.ModelEntry._default_now = now
        with BlockingTemporaryStore() as store, store.redirect(access_for(None).store):
            check(app, models)


if __name__ == "__main__":
    main()

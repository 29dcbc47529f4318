"""A project with django-celery-beat, whose beats run in this process on a frozen clock.

Importing this module configures Django, so only ``django_beats`` does that.
"""

import contextlib
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from unittest.mock import patch

import django
import freezegun
from celery.beat import Service
from django import db
from django.conf import settings
from django.core.management import call_command

from clusterconsensus.celery.stores import access_for
from tests.celery_adapter.backend_support import application

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    MIGRATION_MODULES={"django_celery_beat": None},
    TIME_ZONE="UTC",
)
django.setup()
call_command("migrate", run_syncdb=True, verbosity=0)

models = import_module("django_celery_beat.models")
rows = models.PeriodicTask.objects

START = datetime(2030, 1, 1, 12, tzinfo=UTC)

OUTAGES = ["broker", "read", "claim", "database", "update"]
"""The steps before a send at which an outage can begin."""


def at(seconds):
    time = START + timedelta(seconds=seconds)
    return time if settings.USE_TZ else time.replace(tzinfo=None)


def every(seconds):
    return {"interval": models.IntervalSchedule.objects.create(every=seconds, period="seconds")}


def once(seconds):
    clocked = models.ClockedSchedule.objects.create(clocked_time=at(seconds))
    return {"clocked": clocked, "one_off": True}


def save(name, **fields):
    """Create or edit a row, as the admin's form does."""
    row = rows.filter(name=name).first() or models.PeriodicTask(name=name, task=name)
    for field, value in fields.items():
        setattr(row, field, value)
    row.save()


def update(name, **fields):
    """Edit a row as the admin's actions do, which leave ``date_changed`` alone."""
    rows.filter(name=name).update(**fields)
    models.PeriodicTasks.update_changed()


def released_modules(source):
    """Return the modules ``stores``, ``beat`` and ``django_beat`` of an unpacked release."""
    import_module("django_celery_beat.schedulers")
    modules = []
    # The annotations of their structs need the real class.
    with patch.dict(sys.modules), patch("datetime.datetime", freezegun.api.real_datetime):
        for name in "stores", "beat", "django_beat":
            path = f"{source}/clusterconsensus/celery/{name}.py"
            spec = spec_from_file_location(f"clusterconsensus.celery.{name}", path)
            sys.modules[spec.name] = module = module_from_spec(spec)
            spec.loader.exec_module(module)
            modules.append(module)
    return modules


class Project:
    """An application with an empty database."""

    def __init__(self, clock):
        self.clock = clock
        self.sent = []
        self.app = application(result_expires=None)
        self.app.send_task = lambda name, *_, **options: self.sent.append(name)
        self.app.set_current()
        self.move_to(-1)
        rows.all().delete()
        models.PeriodicTasks.update_changed()
        self.move_to(0)

    def move_to(self, seconds):
        self.clock.move_to(START + timedelta(seconds=seconds))

    def start(self, scheduler="clusterconsensus-django"):
        beat = Service(self.app, scheduler_cls=scheduler).get_scheduler()
        beat._finalize.cancel()  # it would save rows at the exit
        return beat

    def run(self, seconds, *beats):
        """Run beats until they sleep, and return the tasks that were sent since the last run."""
        self.move_to(seconds)
        for beat in beats:
            assert any(beat.tick() > 0 for _ in range(30)), "the beat never sleeps"
        sent = sorted(self.sent)
        self.sent.clear()
        return sent

    def tick_with_outage(self, beat, step, meanwhile):
        """Call ``meanwhile`` in an outage that begins at a step, or else after the tick."""
        pending = [meanwhile]
        store = access_for(None).store

        def delayed(function):
            def call(*arguments, **options):
                creates_key = options.get("revision") == 0
                if pending and not creates_key:
                    pending.pop()()
                return function(*arguments, **options)

            return call

        outages = {
            "broker": patch.object(beat.connection, "channel", delayed(beat.connection.channel)),
            "read": patch.dict(vars(store), entry=delayed(store.entry)),
            "claim": patch.dict(vars(store), put_if=delayed(store.put_if)),
            "database": failing("SELECT"),
            "update": failing("UPDATE"),
        }
        with outages[step]:
            beat.tick()
        if pending:
            meanwhile()


@contextlib.contextmanager
def failing(statement, *, is_applied=False, error=db.OperationalError):
    """Fail the queries that contain a text."""

    def wrapper(execute, sql, *arguments):
        if statement not in sql:
            return execute(sql, *arguments)
        if is_applied:
            execute(sql, *arguments)
        raise error("the database has failed")

    with db.connection.execute_wrapper(wrapper):
        yield

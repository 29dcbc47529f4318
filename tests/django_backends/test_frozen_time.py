"""A project's tests run under freezegun, which affects no clock of the store."""

import dataclasses
import datetime
import os
import re
import sys

import pytest
from freezegun import freeze_time

from clusterconsensus.store import WaitTimeoutError
from clusterconsensus.testing import BlockingTemporaryStore
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE

SETTINGS = """
import django

SECRET_KEY = "test"
INSTALLED_APPS = ["clusterconsensus.django"] + ["django_tasks"] * (django.VERSION < (6,))
CACHES = {"default": {"BACKEND": "clusterconsensus.django.cache.Cache"}}
TASKS = {
    "default": {
        "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
        "OPTIONS": {"TIME_LIMIT": 600, "MAX_ATTEMPTS": 2},
    }
}
TEST_RUNNER = "clusterconsensus.django.testing.Runner"
"""

TESTS = """
from datetime import timedelta

import django
from django.core.cache import cache
from django.test import SimpleTestCase
from django.utils import timezone
from freezegun import freeze_time

from clusterconsensus.django.sessions import SessionStore
from clusterconsensus.django.testing import current_store, run_tasks

if django.VERSION < (6,):
    from django_tasks import task
else:
    from django.tasks import task

clocks = []


@task(takes_context=True)
def year(context):
    if context.attempt == 1:
        raise OSError("flaky")
    return timezone.now().year


@task
async def async_year():
    return timezone.now().year


@task
def take_an_hour():
    clocks.pop().tick(3600)
    async_year.enqueue()


class Checks:
    def test_tasks(self):
        later = timezone.now() + timedelta(days=1)
        results = [year.enqueue(), async_year.using(run_after=later).enqueue()]
        run_tasks()
        for result in results:
            result.refresh()
            self.assertEqual((result.return_value, result.finished_at.year), (self.year,) * 2)
        self.assertEqual(results[1].task.run_after, later)

    def test_session_and_cache(self):
        session = SessionStore()
        session["since"] = timezone.now()
        session.save()
        cache.set("code", 1234, 300)
        self.assertEqual(cache.get("code"), 1234)
        current_store().advance(300)
        self.assertIsNone(cache.get("code"))
        self.assertEqual(SessionStore(session.session_key)["since"].year, self.year)


class AFrozenBeforeTheStoreTests(Checks, SimpleTestCase):
    year = 2024

    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(freeze_time("2024-02-29"))


class BTickingBeforeTheStoreTests(Checks, SimpleTestCase):
    year = 3000

    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(freeze_time("3000-06-01", tick=True))


@freeze_time("1960-06-01", auto_tick_seconds=15)
class CDecoratedTests(Checks, SimpleTestCase):
    year = 1960


class DThawedTests(Checks, SimpleTestCase):
    def setUp(self):
        self.year = timezone.now().year

    @freeze_time("2024-02-29", as_kwarg="clock")
    def test_task_that_moves_the_time(self, clock):
        clocks.append(clock)
        result = take_an_hour.enqueue()
        run_tasks()
        result.refresh()
        self.assertEqual(result.finished_at - result.started_at, timedelta(hours=1))
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["django test", "django test --reverse", "pytest"])
def test_frozen_classes_and_functions_use_tasks_sessions_and_the_cache(tmp_path, command):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "test_dates.py").write_text(TESTS)
    variables = {
        "DJANGO_SETTINGS_MODULE": "settings",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": "-p pytest_django.plugin -p clusterconsensus.django.testing",
        "TMPDIR": str(tmp_path),
    }
    options = {"cwd": tmp_path, "env": os.environ | variables, "timeout": 2 * PATIENCE}
    done = run_process(
        [sys.executable, "-m", *command.split()], capture_output=True, text=True, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search("Ran 9 tests|9 passed", done.stdout + done.stderr)


@pytest.mark.slow
def test_store_that_starts_under_frozen_time_keeps_its_own_time():
    with freeze_time("2024-02-29") as frozen, BlockingTemporaryStore() as store:
        cache = store.cache("codes", max_entries=10, max_bytes=10_000)
        cache.set({"code": "1234"}, ttl=3600)
        frozen.move_to("2100-01-01")
        assert cache.get(["code"])
        assert 2024 < store.advance(3600).year < 2100
        assert not cache.get(["code"])
        with pytest.raises(WaitTimeoutError), store.queue("empty", str).take(timeout=0.01):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("zone", [None, datetime.UTC])
@pytest.mark.parametrize("is_defined_frozen", [False, True])
def test_typed_value_can_hold_the_frozen_time(zone, is_defined_frozen):
    def define():
        fields = [("paid", datetime.datetime | None), ("due", datetime.date)]
        return dataclasses.make_dataclass("Invoice", fields)

    kind = define()
    with freeze_time("2024-02-29"), BlockingTemporaryStore() as store:
        kind = define() if is_defined_frozen else kind
        invoice = kind(datetime.datetime.now(zone), datetime.date.today())
        store.queue("invoices", kind).put(invoice)
        with store.queue("invoices", kind).take() as entry:
            assert entry.value == invoice

"""The test runner and the pytest plugin for Django projects."""

import os
import re
import subprocess
import sys
import textwrap

import pytest

from clusterconsensus.django.testing import current_store
from tests.harness.commands import run_process
from tests.harness.ports import free_ports
from tests.support.documents import example, value
from tests.support.patience import PATIENCE

PROJECT = {
    "settings.py": """
        import multiprocessing

        import django

        if django.VERSION < (6,):  # its --parallel does not support a fork server
            multiprocessing.set_start_method("fork", force=True)
        SECRET_KEY, ROOT_URLCONF = "test", "views"
        INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth"]
        INSTALLED_APPS += ["django_tasks"] * (django.VERSION < (6,))
        MIDDLEWARE = ["clusterconsensus.django.start_member"]
        SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}
        DATABASES = {"default": SQLITE | {"TEST": {"NAME": "test.db"}}}  # a file can be closed
        BACKEND = "clusterconsensus.django.cache.Cache"
        CACHES = {
            "default": {"BACKEND": BACKEND},
            "own": {"BACKEND": BACKEND, "LOCATION": "own", "OPTIONS": {"STORE": "unshared.store"}},
        }
        TASKS = {
            "default": {
                "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
                "QUEUES": ["default", "slow"],
            }
        }
    """,
    "unshared.py": """
        from clusterconsensus.sync import Store

        store = Store("a", members={"a": "127.0.0.1:0"}, directory="real/unshared")
    """,
    "views.py": """
        from django.http import JsonResponse
        from django.urls import path

        from clusterconsensus.django import store_of
        from clusterconsensus.sync import Store

        store = Store.from_env()
        flags, visits = store.map("flags", bool).mirror(), store.counter("visits")
        default_visits = store_of().counter("visits")


        def view(request):
            return JsonResponse([visits.add(), default_visits.add(), flags.get("new")], safe=False)


        urlpatterns = [path("", view)]
    """,
    "tasks.py": """
        from django.contrib.auth.models import User
        from django.core.mail import send_mail

        try:
            from django.tasks import task
        except ImportError:
            from django_tasks import task


        @task
        def welcome(name):
            send_mail("Welcome", "", "shop@example.org", [f"{name}@example.org"])


        @task(queue_name="slow")
        async def count_users():
            await welcome.aenqueue("admin")
            return await User.objects.acount()
    """,
    "test_shop.py": """
        from datetime import timedelta

        from django.contrib.auth.models import User
        from django.core import mail
        from django.core.cache import cache, caches
        from django.test import TestCase
        from django.utils import timezone
        from tasks import count_users, welcome

        from clusterconsensus.django import store_of

        kept = store_of().counter("kept")  # a parallel worker runs this when it receives a suite


        class ShopTests(TestCase):
            @classmethod
            def setUpTestData(cls):
                cache.set("class", 1)

            def test_store_starts_empty(self):
                for each in (cache, caches["own"]):
                    self.assertEqual((each.add("once", 1), each.get("class")), (True, None))
                self.assertEqual(kept.add(), 1)
                current_store().map("flags", bool).set("new", True)
                self.assertEqual(self.client.get("/").json(), [1, 2, True])
                run_tasks()
                self.assertEqual(mail.outbox, [])
                welcome.enqueue("never run")

            test_store_starts_empty_again = test_store_starts_empty

            def test_deferred_task_sees_the_transaction_and_enqueues_another(self):
                User.objects.create(username="ada")
                result = count_users.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
                run_tasks()
                result.refresh()
                self.assertEqual((result.return_value, User.objects.count()), (1, 1))
                self.assertEqual(mail.outbox[0].to, ["admin@example.org"])
    """,
}

COMMANDS = {
    "manage": ["django", "test"],
    "parallel": ["django", "test", "--parallel", "2"],
    "pytest": ["pytest", "-p", "pytest_django.plugin"],
}


def run_tests(tmp_path, short_path, files, runner, has_variable=True):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    variables = {
        "DJANGO_SETTINGS_MODULE": "settings",
        "CLUSTERCONSENSUS_DIRECTORY": str(tmp_path / "real"),
        "CLUSTERCONSENSUS_COMPILED": "0",  # it names no store
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_ADDOPTS": "",
        "TMPDIR": str(short_path),  # for the socket of a fork server
    }
    if not has_variable:
        del variables["CLUSTERCONSENSUS_DIRECTORY"]
    done = run_process(
        [sys.executable, "-m", *COMMANDS[runner]],
        cwd=tmp_path,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=2 * PATIENCE,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("has_variable", [True, False])
@pytest.mark.parametrize("runner", COMMANDS)
def test_documented_line_gives_each_test_an_empty_store_and_starts_no_member(
    tmp_path, short_path, runner, has_variable
):
    files = {name: textwrap.dedent(text) for name, text in PROJECT.items()}
    files["test_shop.py"] += example("unit-tests/django")
    if runner == "pytest":
        files["conftest.py"] = value("unit-tests/plugin")
    else:
        files["settings.py"] += value("unit-tests/runner")
    output = run_tests(tmp_path, short_path, files, runner, has_variable)
    assert re.search("Ran 5 tests|5 passed", output), output
    assert not (tmp_path / "real").exists()
    assert list(short_path.glob("clusterconsensus-*")) == []


WITHOUT_RUNNER = """
from django.core.cache import cache, caches
from django.test import SimpleTestCase, override_settings

from clusterconsensus.django import store_of
from clusterconsensus.store import Store as AsyncStore
from clusterconsensus.testing import BlockingTemporaryStore
from django.core.exceptions import ImproperlyConfigured
from tasks import count_users
import others


@override_settings(ALLOWED_HOSTS=["shop.example"])
class Tests(SimpleTestCase):
    def test_refused(self):
        named = [lambda name=name: store_of(f"others.{name}") for name in ("client", "lazy")]
        for use in (cache.clear, caches["own"].clear, count_users.enqueue, *named):
            with self.assertRaisesRegex(ImproperlyConfigured, "real store: set TEST_RUNNER"):
                use()

    def test_direct_use_is_refused(self):
        for store in (others.lazy, others.eager, others.unshared):
            for use in (store.counter("a").add, store.lock("a").acquire, store.queue("a").clear):
                with self.assertRaisesRegex(ImproperlyConfigured, "real store: set TEST_RUNNER"):
                    use()
            with BlockingTemporaryStore() as own, own.redirect(store):
                store.put("a", "1")

    async def test_async_use_is_refused(self):
        for options in ({"lazy": True}, {"shared": False}, {}):
            with self.assertRaisesRegex(ImproperlyConfigured, "real store: set TEST_RUNNER"):
                async with AsyncStore.from_env(**options):
                    pass
        with self.assertRaisesRegex(ImproperlyConfigured, "real store: set TEST_RUNNER"):
            await others.async_client.delete("a")

    def test_accepted(self):
        store_of("others.temporary")
        store_of("others.in_temporary_directory")
        with BlockingTemporaryStore() as store, store.redirect(others.client):
            store_of("others.client").put("a", "1")
        with override_settings(CLUSTERCONSENSUS_TESTS_USE_REAL_STORE=True):
            store_of("unshared.store")
"""
OTHER_STORES = """
import os
import tempfile
from unittest import mock

from clusterconsensus.store import Store as AsyncStore
from clusterconsensus.sync import Store, StoreClient
from clusterconsensus.testing import BlockingTemporaryStore

client = StoreClient({address!r})
lazy = Store.from_env(lazy=True)
unshared = Store.from_env(shared=False)
with mock.patch.dict(os.environ, CLUSTERCONSENSUS_ADDRESS={address!r}):
    del os.environ["CLUSTERCONSENSUS_DIRECTORY"]
    eager, async_client = Store.from_env(), AsyncStore.from_env()
temporary = BlockingTemporaryStore()
in_temporary_directory = Store("a", members=dict(a="127.0.0.1:0"), directory=tempfile.mkdtemp())
"""


@pytest.mark.essential
@pytest.mark.parametrize("runner", ["manage", pytest.param("pytest", marks=pytest.mark.slow)])
def test_without_the_runner_only_a_temporary_store_is_accepted(tmp_path, short_path, runner):
    files = {name: textwrap.dedent(text) for name, text in PROJECT.items() if "test" not in name}
    files["settings.py"] += "del ROOT_URLCONF"
    files["test_shop.py"] = WITHOUT_RUNNER
    files["others.py"] = OTHER_STORES.format(address=f"127.0.0.1:{free_ports(1)[0]}")
    output = run_tests(tmp_path, short_path, files, runner)
    assert re.search("Ran 4 tests|4 passed", output), output
    assert not (tmp_path / "real").exists()


def test_current_store_without_the_runner_names_the_setting():
    with pytest.raises(RuntimeError, match="set TEST_RUNNER"):
        current_store()

"""Runs the processes of ``broker_app``, and connects the test's process to the same store."""

import contextlib
import itertools
import json
import os
import re
import sys
from unittest.mock import patch

from celery import Celery
from kombu import pools

from clusterconsensus.celery import stores
from clusterconsensus.sync import Store
from tests.harness.members import stop_member
from tests.harness.processes import ROOT, Process, read_text
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

BROKER = {
    "broker_url": "clusterconsensus://",
    "broker_transport": "clusterconsensus.celery:Transport",
}
BACKEND = {"result_backend": "clusterconsensus.celery:Backend"}


@contextlib.contextmanager
def application(**settings):
    """Yield an application with the broker, and close the connections that Kombu has pooled."""
    with Celery(set_as_current=False, fixups=[]) as app:
        app.conf.update(BROKER | settings)
        try:
            yield app
        finally:
            pools.reset()


class Site(contextlib.ExitStack):
    """Members, and the Celery processes that are their clients or, without any, share a member."""

    def __init__(self, home, members="a", lease_seconds="", options=None, **settings):
        super().__init__()
        self.home, self._numbers = home, itertools.count()
        self.callback(lambda: print(self.log()[-6000:]))
        environment = self.start_members(members, options)
        with patch.dict(os.environ, environment):
            self.store = self.enter_context(Store.from_env())
        self.enter_context(patch.object(stores, "store_of_variables", lambda: self.store))
        self.app = self.enter_context(application(**settings))
        self.environment = environment | {
            "APP_HOME": str(home),
            "APP_SETTINGS": json.dumps(BROKER | settings),
            "APP_LEASE_SECONDS": str(lease_seconds),
            "PYTHONPATH": str(ROOT),
        }
        self.environment.pop("DJANGO_SETTINGS_MODULE", None)

    def start_members(self, names, options):
        """Return the variables with which the test's process reaches the store."""
        if names:
            self.served = self.enter_context(Served(self.home, names, options=options))
            return self.served.environment
        self.callback(stop_member, self.home / "data")
        return os.environ | {"CLUSTERCONSENSUS_DIRECTORY": str(self.home / "data")}

    def start(self, *arguments):
        command = [sys.executable, "-m", "celery", "-A", "tests.celery_adapter.broker_app"]
        options = {"cwd": self.home, "env": self.environment, "is_group": True}
        return self.enter_context(Process([*command, *arguments], self.home / "log", **options))

    def worker(self, *options, pool="threads", concurrency=2):
        """Start a worker, and wait until it consumes."""
        name = f"w{next(self._numbers)}@test"
        process = self.start("-q", "worker", "-n", name, "-P", pool, "-c", concurrency, *options)
        self.until(lambda: (self.home / name).exists() or process.poll() is not None)
        assert process.poll() is None
        return process

    def until(self, condition, seconds=2 * PATIENCE):
        return until(condition, seconds=seconds, pause=0.05)

    def send(self, task, *arguments, **options):
        return self.app.send_task(task, arguments, **options)

    def notes(self):
        return read_text(self.home / "notes").split()

    def wait_for(self, *notes):
        self.until(lambda: set(notes) <= set(self.notes()))

    def wait_until_empty(self):
        self.until(lambda: not self.store.queue("celery:celery").size())

    def metric(self, name):
        values = re.findall(rf"^\w*_{name}(?:{{.*}})? (\S+)", self.served.metrics()[0], re.M)
        assert values, name
        return sum(map(float, values))

    def master(self):
        pairs = zip(self.served.names, self.served.metrics(), strict=True)
        return next((name for name, text in pairs if re.search(r"is_leader\S* 1", text)), None)

    def log(self):
        return read_text(self.home / "log")

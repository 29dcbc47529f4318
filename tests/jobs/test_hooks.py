"""The hooks around a job need no configuration, and not even the package ``jobs``."""

import contextlib

import pytest

from tests.harness.ports import Ports
from tests.jobs.processes import Site
from tests.support.patience import PATIENCE

PROGRAM = """
import sys, django, sentry_sdk
from django.conf import settings
from django.db import connection
from clusterconsensus.sync import Store

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
django.setup()

def job(work):
    connection.cursor().execute("select 1")
    sentry_sdk.set_user({"id": "ada"})
    runs.append(work)
    source.stop()

with Store("a", members={"a": sys.argv[1]}, directory="data") as store:
    runs = []
    store.queue("x").put("")
    for source in (store.queue("x"), store.schedule("x", every=1)):
        source.run(job)
        assert connection.connection is None
        assert "user" not in sentry_sdk.get_isolation_scope().apply_to_event({}, {})
assert len(runs) == 2 and "clusterconsensus.jobs" not in sys.modules
"""


@pytest.mark.slow
def test_run_closes_connections_and_has_its_own_scope_without_the_package_jobs(tmp_path):
    with Site(tmp_path) as site:
        address = site.enter_context(contextlib.closing(Ports())).take()
        assert site.python("-c", PROGRAM, address).wait(PATIENCE) == 0

"""The examples of jobs/index.md run in real processes, and the calls in its table work."""

import re
import shlex
import signal

import pytest

from clusterconsensus.jobs import Jobs, current_task
from clusterconsensus.testing import BlockingTemporaryStore
from tests.harness.ports import Ports, is_listening
from tests.jobs.processes import Site, request
from tests.support.documents import example, passage, tabs, value
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

FLASK, FASTAPI = tabs("jobs")
NIGHTLY = example("jobs/nightly")
_, *WORKER = shlex.split(example("jobs/worker").splitlines()[0])
PATH, VALUE = value("jobs/request").removeprefix("POST "), value("jobs/result")
OUTPUT = value("jobs/nightly-output")

DJANGO = """
import os
from django.contrib.contenttypes import models
from django.db import connection

from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store

jobs = Jobs(Store.from_env(lazy=True))

def deliver():
    connection.cursor().execute("select 1")
    connection.connection.close()
    if not os.path.exists("failed"):
        open("failed", "w").close()
        raise OSError("the mail server is down")
"""

SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.environment["CLUSTERCONSENSUS_ADDRESS"] = address
        site.environment["PYTHONUNBUFFERED"] = "1"
        site.store = store
        yield site


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["flask", "fastapi"])
def test_first_example_enqueues_a_task_and_serves_its_result(site, framework):
    def status(id):
        return request(address, "GET", f"/exports/{id}")

    address = site.enter_context(Ports()).take()
    host, port = address.split(":")
    site.write("app.py", FLASK if framework == "flask" else FASTAPI)
    server = ("flask", "run") if framework == "flask" else ("uvicorn", "app:app")
    runner = site.python("-m", *server, "--host", host, "--port", port)
    until(lambda: is_listening(address))
    id = request(address, "POST", PATH)["id"]
    assert re.fullmatch("[0-9a-f]{32}", id)
    if framework == "flask":
        assert status(id) == {"status": "waiting", "progress": None, "value": None}
        runner = site.python("-m", "clusterconsensus", *WORKER)
    until(lambda: status(id)["status"] == "succeeded")
    assert status(id) == {"status": "succeeded", "progress": {"percent": 50}, "value": VALUE}
    assert (status("0" * 32), status("nothing")) == (404, 404)
    runner.terminate()
    assert runner.wait(PATIENCE) in (0, -signal.SIGTERM)  # uvicorn raises the signal again


@pytest.mark.slow
def test_nightly_example_runs_under_django_and_retries_its_mail(site, capfd):
    source = NIGHTLY.replace("max_tries=10", "max_tries=10, backoff=0.01")
    source = source.replace("    print(", "    deliver()\n    print(")
    site.write("app.py", DJANGO + source.replace("to)\n", "to); open('sent', 'w').write(to)\n"))
    site.write("settings.py", SETTINGS)
    site.environment["DJANGO_SETTINGS_MODULE"] = "settings"
    site.store.put(".schedules/report", '{"rule": "0 3 * * * Europe/Berlin"}')  # overdue
    worker = site.python("-m", "clusterconsensus", *WORKER)
    until(lambda: site.lines("sent") == ["ada"])
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert capfd.readouterr().out.count(OUTPUT) == 1
    assert site.logged("OSError: the mail server is down") == 1
    assert site.logged("running queue 'mails', 4 at a time")
    assert not site.store.queue("mails").size()


def test_calls_in_the_table_for_users_of_celery_work():
    rows = passage("coming-from-celery").splitlines()
    cells = [row.split("|")[-2] for row in rows if row.startswith("| ")]
    calls = re.findall(r"`([\w.]+\(.*?)`", " ".join(cells))
    with BlockingTemporaryStore() as store:
        jobs = Jobs(store)
        export = jobs.task(name="export")(lambda user: user)
        result = export.enqueue(1)
        names = {"jobs": jobs, "export": export, "current_task": current_task}
        with jobs:
            returned = [eval(call, names | {"result": result, "id": result.id}) for call in calls]
            one, many, delayed, unique, found, *rest = returned
            assert [each.wait(PATIENCE) for each in (one, *many, unique, found)] == [7, 7, 8, 7, 1]
            assert (rest, delayed.cancel()) == ([1, None, False], True)


def test_defaults_in_the_table_are_those_of_a_task():
    defaults = Jobs.task.__kwdefaults__
    assert value("jobs/default-max-tries") == str(defaults["max_tries"])
    assert (defaults["time_limit"], defaults["result_ttl"]) == (None, 86400)
    assert value("jobs/default-time-limit") == "none"
    assert value("jobs/default-result-ttl") == "day"


@pytest.mark.slow
def test_async_application_enqueues_from_both_kinds_of_endpoint_and_runs_nothing(site):
    lifespan = re.search(r"@asynccontextmanager\n.*?\napp = .*?\n", example("web/async"), re.DOTALL)
    application = [
        "from contextlib import asynccontextmanager",
        lifespan[0].replace("with store", "with jobs.store"),
        example("jobs/async-with-worker"),
    ]
    source = FASTAPI.replace("app = FastAPI(lifespan=jobs.lifespan)", "\n".join(application))
    site.write("app.py", "import os\n" + source.replace("{user}.{format}", "{os.getpid()}"))
    address = site.enter_context(Ports()).take()
    site.python("-m", "uvicorn", "app:app", "--port", address.split(":")[1])
    until(lambda: is_listening(address))
    ids = [request(address, "POST", path)["id"] for path in (PATH, "/plain-exports/7") * 3]
    worker = site.worker("app")
    assert {Jobs(site.store).get_result(id).wait(PATIENCE) for id in ids} == {str(worker.pid)}


def test_examples_of_options_and_listing_work(capsys):
    with BlockingTemporaryStore() as store:
        jobs = Jobs(store)
        names = {"jobs": jobs, "export": jobs.task(name="export")(lambda user: f"{user}.csv")}
        with jobs:
            exec(example("jobs/options"), names)
            until(lambda: not names["export"].queue.size())
        assert names["value"] == "7.csv"
        waiting = names["export"].enqueue(9)
        exec(example("jobs/listing"), names)
    assert capsys.readouterr().out == f"{waiting.id} {waiting.enqueued_at} (9,) {{}}\n"

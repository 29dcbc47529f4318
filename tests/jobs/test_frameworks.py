"""The manual's Flask factory and FastAPI application, with the real packages and servers."""

import contextlib
import os
import re
import shlex
import signal
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest

from clusterconsensus.jobs import Jobs
from tests.jobs.processes import Site
from tests.support.documents import example, tabs
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

pytestmark = pytest.mark.slow

MODELS = """
from flask_sqlalchemy import SQLAlchemy

db = SQLAlchemy()

class Order(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    is_shipped = db.Column(db.Boolean, default=False)
"""

VIEW = """
from app import *

with create_app().app_context():
    db.create_all()
    db.session.add_all(Order(id=id) for id in range(30))
    db.session.commit()
    for id in range(30):
        ship.enqueue(id)
"""

FEED = """
import asyncio, logging, os, socket, threading, time
from fastapi import Depends
from clusterconsensus import sync

async def follow_feed(fence):
    with open("terms", "a") as file:
        print(os.getpid(), fence, file=file)
    await asyncio.Event().wait()

inside = threading.Lock()

def import_orders(fence):
    assert inside.acquire(blocking=False)
    time.sleep(0.02)
    inside.release()
    return fence
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.store, site.address = store, address
        yield site


def test_flask_factory_runs_jobs_with_sqlalchemy_and_the_variables_of_its_env_file(site):
    database = site.directory / "orders.db"
    site.write("app.py", example("jobs/flask-factory"))
    site.write("shop/models.py", MODELS)
    uri = f"FLASK_SQLALCHEMY_DATABASE_URI=sqlite:///{database}"
    site.write(".env", f"CLUSTERCONSENSUS_ADDRESS={site.address}\n{uri}\n")
    site.environment["PATH"] = os.path.dirname(sys.executable) + os.pathsep + os.environ["PATH"]
    assert site.python("-m", "dotenv", "run", "--", "python", "-c", VIEW).wait(PATIENCE) == 0
    worker = site.python("-m", *shlex.split(example("jobs/flask-worker")), "--threads", "4")
    until(lambda: not Jobs(site.store).task(name="any")(lambda: None).queue.size())
    worker.terminate()
    assert (worker.wait(PATIENCE), site.logged("failed")) == (0, 0)
    with contextlib.closing(sqlite3.connect(database)) as connection:
        assert connection.execute('select sum(is_shipped) from "order"').fetchone() == (30,)


def serve(site, count):
    """Start servers, and return their processes and addresses when all have started."""
    site.environment["CLUSTERCONSENSUS_ADDRESS"] = site.address
    options = "--host", "127.0.0.1", "--port", "0"
    servers = [site.python("-m", "uvicorn", "app:app", *options) for _ in range(count)]
    until(lambda: site.logged("Uvicorn running on") == count)
    return servers, re.findall(r"running on http://(\S+)", "\n".join(site.lines("log")))


def post(address, path):
    with contextlib.closing(HTTPConnection(address, timeout=PATIENCE)) as web:
        web.request("POST", path)
        response = web.getresponse()
        return response.status, response.read()


def test_fastapi_lifespan_regains_leadership_after_a_loss_and_passes_it_on_at_a_stop(site):
    def lose_terms():
        for kv in site.store.range("").kvs:
            if kv.lease and b"feed" in kv.key:
                site.store.delete(kv.key)

    leader = example("web/leader")
    site.write("app.py", FEED + tabs("web")[1].replace("\napp = ", f"\n{leader}\napp = "))
    servers, addresses = serve(site, 2)
    until(lambda: site.lines("terms"))
    assert [post(each, "/orders")[0] for each in addresses] == [200, 200]
    assert len(site.lines("terms")) == 1
    lose_terms()
    until(lambda: len(site.lines("terms")) == 2 and site.logged("the leader's work has stopped"))
    assert [post(each, "/orders")[0] for each in addresses] == [200, 200]
    [leading] = [each for each in servers if str(each.pid) == site.lines("terms")[1].split()[0]]
    leading.terminate()
    assert leading.wait(PATIENCE) in (0, -signal.SIGTERM)
    until(lambda: len(site.lines("terms")) == 3)
    pids, tokens = zip(*(map(int, line.split()) for line in site.lines("terms")), strict=True)
    assert (pids[2] != pids[1], sorted(set(tokens))) == (True, list(tokens))
    assert site.logged("Application shutdown complete") == 1


def test_fastapi_dependency_holds_a_blocking_lock_for_each_of_several_requests(site):
    head = "from fastapi import FastAPI\napp, Store = FastAPI(), sync.Store\n"
    site.write("app.py", FEED + head + example("threads/dependency"))
    _, [address] = serve(site, 1)
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(post, [address] * 8, ["/import"] * 8))
    assert ({status for status, _ in responses}, len(set(responses))) == ({200}, 8)
    with site.store.lock("import", timeout=PATIENCE):
        pass


def test_fastapi_request_fails_if_its_dependency_has_lost_the_lock(site):
    head = "from fastapi import FastAPI\napp, Store = FastAPI(), sync.Store\n"
    losing = "\ndef import_orders(fence):\n    store.delete(store.range('lock/').kvs[0].key)\n"
    site.write("app.py", FEED + head + example("threads/dependency") + losing)
    _, [address] = serve(site, 1)
    assert post(address, "/import")[0] == 500
    until(lambda: site.logged("LeaseLostError"))


@pytest.mark.parametrize(
    "factory",
    [
        "def make():\n    from tasks import jobs\n    return jobs",
        "def make():\n    import flask, tasks\n    app = flask.Flask('shop')\n"
        "    app.extensions['jobs'] = tasks.jobs\n    return app",
    ],
)
def test_worker_finds_the_jobs_that_a_factory_returns_or_registers(site, factory):
    site.environment["CLUSTERCONSENSUS_ADDRESS"] = site.address
    site.write("app.py", factory)
    site.write(
        "tasks.py",
        "from clusterconsensus import jobs, sync\n"
        "jobs = jobs.Jobs(sync.Store.from_env())\n"
        "jobs.queue('x', time_limit=60, stop_at_limit=True)(lambda value: None)",
    )
    site.store.queue("x").put("")
    worker = site.worker("app:make()")
    until(lambda: not site.store.queue("x").size())
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


def test_async_job_that_blocks_its_worker_is_logged_and_buried_with_that_reason(site):
    site.environment["CLUSTERCONSENSUS_ADDRESS"] = site.address
    site.write(
        "app.py",
        "import time\nfrom clusterconsensus import jobs, store\n"
        "jobs = jobs.Jobs(store.Store.from_env())\n"
        "@jobs.queue('x', ttl=2, max_tries=1)\nasync def job(value):\n    time.sleep(4)",
    )
    site.store.queue("x").put("")
    site.worker("app")
    dead = site.store.queue("x").dead_letters
    until(lambda: ["event loop was blocked" in each.error for each in dead()] == [True])
    until(lambda: site.logged("the event loop was blocked"))

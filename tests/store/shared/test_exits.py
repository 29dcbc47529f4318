"""Clean exits that skip ``atexit`` release the process's locks."""

import contextlib
import signal
import sys

import pytest

from tests.participant.helpers import Ports
from tests.store.shared.servers import get, running
from tests.support.patience import PATIENCE
from tests.support.searches import combined
from tests.sync.helpers import served, until

pytestmark = pytest.mark.search

HEAD = """
from clusterconsensus.sync import StoreClient

store = StoreClient([{address!r}])

def hold():
    assert store.lock("held", ttl=600).acquire(timeout=0)
    store.put("acquired", "yes")
"""

PROCESS = """
import concurrent.futures, multiprocessing, threading

def plain():
    hold()

def threads():
    global pool
    pool = concurrent.futures.ThreadPoolExecutor(1)
    pool.submit(hold).result()
    main = threading.current_thread()
    threading.Thread(target=lambda: (main.join(), store.put("late", "yes"))).start()

if __name__ == "__main__":
    if {is_used}:
        store.get("key")
    child = multiprocessing.get_context({method!r}).Process(target={target})
    child.start()
    child.join()
    assert store.get("acquired") == b"yes"  # the parent's client is still open
    raise SystemExit(child.exitcode)
"""

ASGI = """
import asyncio

async def app(scope, receive, send):
    if scope["type"] == "http":
        await asyncio.to_thread(hold)
        await send(dict(type="http.response.start", status=200))
        await send(dict(type="http.response.body", body=b"ok"))
    else:
        await receive()
        await send(dict(type="lifespan.startup.complete"))
        await receive()
        await asyncio.to_thread(store.put, "late", "yes")
        await send(dict(type="lifespan.shutdown.complete"))
"""

CELERY = """
import os
from celery import Celery, signals

os.makedirs("broker", exist_ok=True)
app = Celery(broker="filesystem://")
app.conf.broker_transport_options = dict.fromkeys(("data_folder_in", "data_folder_out"), "broker")
task = app.task(hold, name="hold")
store.get("key")
signals.worker_ready.connect(lambda **_: task.delay(), weak=False)
signals.worker_process_shutdown.connect(lambda **_: store.put("late", "yes"), weak=False)
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address):
        yield store, HEAD.format(address=address)


CHILDREN = [
    ("fork", "plain", True),
    ("fork", "plain", False),
    ("fork", "threads", True),
    ("forkserver", "plain", False),
    ("spawn", "threads", False),
]


@pytest.mark.slow
@pytest.mark.parametrize(("method", "target", "is_used"), combined(CHILDREN, [CHILDREN[2]]))
def test_multiprocessing_child_releases_locks_after_its_threads(
    site, tmp_path, method, target, is_used
):
    store, head = site
    source = head + PROCESS.format(method=method, target=target, is_used=is_used)
    with running([sys.executable, "shop.py"], tmp_path, shop=source) as program:
        assert program.wait(PATIENCE) == 0
    assert store.lock("held").acquire(timeout=0)
    assert (store.get("late") is not None) == (target == "threads")


SERVERS = {
    "uvicorn": "uvicorn --port {port} shop:app",
    "uvicorn-workers": "uvicorn --workers 2 --port {port} shop:app",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", combined(SERVERS, ["uvicorn"]))
def test_uvicorn_releases_locks_after_the_lifespan(site, tmp_path, name):
    store, head = site
    with contextlib.closing(Ports()) as ports:
        address = ports.take()
        arguments = SERVERS[name].format(port=address.split(":")[1]).split()
        with running([sys.executable, "-m", *arguments], tmp_path, shop=head + ASGI) as server:
            until(lambda: get(address) == "ok")
            server.terminate()
            assert server.wait(PATIENCE) == (-signal.SIGTERM if name == "uvicorn" else 0)
    assert store.lock("held").acquire(timeout=0)
    assert store.get("late") == b"yes"


@pytest.mark.slow
@pytest.mark.parametrize("is_recycled", [True, False])
def test_celery_child_releases_locks_after_the_applications_receiver(site, tmp_path, is_recycled):
    store, head = site
    command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-c", "1"]
    command += ["--without-mingle", *(["--max-tasks-per-child", "1"] if is_recycled else [])]
    with running(command, tmp_path, shop=head + CELERY) as server:
        until(lambda: store.get("acquired"))
        if not is_recycled:
            server.terminate()
        with store.lock("held", timeout=PATIENCE):
            assert store.get("late") == b"yes"


PRELOAD = """
import threading

threading.Thread(target=store.queue("jobs").run, args=[print], daemon=True).start()

def app(environ, respond):
    respond("200 OK", [])
    return [b"ok"]
"""


@pytest.mark.slow
@pytest.mark.parametrize("is_preloaded", [True, False])
def test_job_in_gunicorns_parent_warns_once_about_exit_statuses(site, tmp_path, is_preloaded):
    store, head = site
    with contextlib.closing(Ports()) as ports:
        address = ports.take()
        command = [sys.executable, "-m", "gunicorn", "-b", address, "shop:app"]
        with running(command + ["--preload"] * is_preloaded, tmp_path, shop=head + PRELOAD):
            until(lambda: get(address))
            jobs = store.queue("jobs")
            for _ in range(2):
                jobs.put("entry")
            until(lambda: jobs.size() == 0)
    assert (tmp_path / "log").read_text().count("exit status 0") == is_preloaded

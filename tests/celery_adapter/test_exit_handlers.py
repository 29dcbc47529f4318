"""An exit handler can send tasks, whenever it was registered, and the store still closes."""

import sys

import pytest

from clusterconsensus.sync import Store, StoreClient
from clusterconsensus.sync.exits import run_after_exit_handlers
from tests.harness.commands import run_process
from tests.harness.members import stop_member
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

pytestmark = pytest.mark.slow

GEVENT = "from gevent import monkey; monkey.patch_all()"

PROGRAM = """
import asyncio, atexit, multiprocessing.util, sys, weakref

url, queue, first_use = sys.argv[1:]

def send(name):
    app.send_task(name, queue=queue)

async def send_in_event_loop():
    send("event loop")

@atexit.register
def oldest_handler():
    from clusterconsensus.celery.stores import access_for

    global lock
    send("oldest")
    if "gevent" in sys.modules:  # whose threads would share the event loop
        send("greenlet")
    else:
        asyncio.run(send_in_event_loop())
    lock = access_for(url).store.lock(queue, ttl=600)
    assert lock.acquire(timeout=0)

weakref.finalize(send, send, "weakref")
multiprocessing.util.Finalize(None, send, ["multiprocessing"], exitpriority=0)

from celery import Celery

app = Celery(broker=url, backend=url)
atexit.register(send, "newest")
assert "clusterconsensus.sync" not in sys.modules
if first_use == "before the exit":
    send("main")
"""

WAITING_CHILD = """
import atexit, contextlib, multiprocessing, sys, threading, time

@atexit.register
def oldest_handler():
    print(store.get("child"), lock.held)
    lock.release()

from clusterconsensus import ConsensusError
from clusterconsensus.sync import StoreClient

def child():
    with store.lock("exit"):
        store.put("child", "ran")

def daemon():
    while True:
        with contextlib.suppress(ConsensusError):
            store.lock("exit", ttl=600).acquire(timeout=0)
        time.sleep(0.01)

store = StoreClient(sys.argv[1])
lock = store.lock("exit", ttl=600)
lock.acquire()
multiprocessing.get_context("fork").Process(target=child).start()
threading.Thread(target=daemon, daemon=True).start()
"""

TEARDOWN = """
import os, sys
from clusterconsensus import ParticipantClosedError
from clusterconsensus.sync import StoreClient

class Late:
    def __init__(self):
        self.stores = [StoreClient(sys.argv[1]), StoreClient(sys.argv[1])]
        self.stores[0].get("key")

    def __del__(self, write=os.write, refusal=ParticipantClosedError):
        for store in self.stores:
            try:
                store.get("key")
            except refusal as error:
                write(1, f"{error};".encode())

late = Late()
"""


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("served"), "a") as served:
        yield served.clients["a"]


def run(program, *arguments):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, *arguments]
    options = {"capture_output": True, "text": True, "timeout": 2 * PATIENCE}
    done = run_process(command, **options)
    assert not done.stderr, done.stderr
    assert done.returncode == 0
    return done.stdout


def check_exit(store, queue, first_use):
    assert store.queue(f"celery:{queue}").size() == (6 if first_use == "before the exit" else 5)
    assert store.lock(queue).acquire(timeout=0)


@pytest.mark.parametrize(
    ("first_use", "prelude"),
    [("before the exit", ""), ("in a handler", ""), ("before the exit", GEVENT)],
)
def test_handlers_send_tasks_and_their_lock_is_released(address, first_use, prelude):
    queue = f"{first_use}-{bool(prelude)}"
    url = "clusterconsensus://" + address.replace("127.0.0.1", "localhost")
    run(prelude + PROGRAM, url, queue, first_use)
    with StoreClient(address) as store:
        check_exit(store, queue, first_use)


def test_lock_is_released_before_the_exit_waits_for_a_child_that_needs_it(address):
    assert run(WAITING_CHILD, address) == "b'ran' False\n"


@pytest.mark.parametrize("first_use", ["before the exit", "in a handler"])
def test_handler_can_start_a_shared_member(tmp_path, monkeypatch, first_use):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    try:
        run(PROGRAM, "clusterconsensus://", "shared", first_use)
        with Store.from_env() as store:
            check_exit(store, "shared", first_use)
    finally:
        stop_member(tmp_path)


def test_call_after_the_threads_have_stopped_raises_instead_of_hanging(address):
    assert run(TEARDOWN, address).count("is closed;") == 2


def test_handlers_that_are_dropped_before_the_exit_close_nothing(monkeypatch):
    closed = []
    monkeypatch.setattr("atexit.register", lambda handler: None)  # as in a child of multiprocessing
    run_after_exit_handlers(lambda: closed.append(True))
    assert not closed

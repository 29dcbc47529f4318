"""Windows runs clients, job workers and test stores, and refuses members with a remedy.

By default, ``windows/sitecustomize.py`` imitates it. To test a real interpreter, set
``WINDOWS_PYTHON`` to a script that executes one under Wine, with this package and its extras.
"""

import json
import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from clusterconsensus.cli.main import PARSERS
from clusterconsensus.sync import StoreClient
from tests.harness.ports import Ports, is_listening
from tests.harness.processes import PIPES, Process
from tests.harness.waiting import until
from tests.project.interface.offered import MODULES
from tests.support.patience import PATIENCE

REAL_PYTHON = os.environ.get("WINDOWS_PYTHON")
IMITATION = {} if REAL_PYTHON else {"PYTHONPATH": str(Path(__file__).with_name("windows"))}
REFUSAL = "members do not run on Windows: use WSL or a container, or connect a client"
COMMAND = ("-m", "clusterconsensus")
MANAGE = ("-m", "django")

DJANGO_PROJECT = {
    "settings.py": """
import django
SECRET_KEY = "test"
INSTALLED_APPS = ["clusterconsensus.django"] + ["django_tasks"] * (django.VERSION < (6,))
CACHES = {"default": {"BACKEND": "clusterconsensus.django.cache.Cache"}}
TASKS = {"default": {"BACKEND": "clusterconsensus.django.tasks.TaskBackend",
                     "OPTIONS": {"TIME_LIMIT": 600, "STOP_AT_LIMIT": True}}}
TEST_RUNNER = "clusterconsensus.django.testing.Runner"
""",
    "tasks.py": """
from django.core.cache import cache
from clusterconsensus.django.tasks.framework import package

@package.task
def paint():
    cache.set("color", "red")
    print("painted", cache.get("color"))
""",
    "test_shop.py": """
import django
django.setup()
from django.test import SimpleTestCase
from clusterconsensus.django.testing import run_tasks
from clusterconsensus.sync import Store
from tasks import cache, paint

store = Store.from_env()

class Shop(SimpleTestCase):
    def test_first(self):
        assert (cache.get("color"), store.get("size")) == (None, None)
        store.put("size", "9")
        paint.enqueue()
        run_tasks()
        assert (cache.get("color"), store.get("size")) == ("red", b"9")

    test_second = test_first
""",
}


class Windows:
    """Runs Python in a folder that has a Django project."""

    def __init__(self, folder):
        self.folder = folder
        self.variables = {"DJANGO_SETTINGS_MODULE": "settings"}
        for name, text in DJANGO_PROJECT.items():
            (folder / name).write_text(text)

    def start(self, *words):
        own = {k: v for k, v in os.environ.items() if not k.startswith(("CLUSTERCONS", "PYTEST"))}
        return Process(
            [REAL_PYTHON or sys.executable, "-u", *words],
            cwd=self.folder,
            env=own | IMITATION | self.variables,
            stderr=subprocess.STDOUT,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # it may be ignored
            **PIPES,
        )

    def run(self, *words, status=0):
        with self.start(*words) as process:
            output = process.communicate(timeout=4 * PATIENCE)[0].decode(errors="replace")
        assert (process.returncode, "Traceback" in output) == (status, False), output
        return output


def read_until(process, text):
    while text.encode() not in (line := process.read_line()):
        print(line.decode(errors="replace"))


@pytest.fixture
def windows(tmp_path):
    return Windows(tmp_path)


@pytest.fixture
def store(windows, tmp_path):
    """A client of a member on this system, to which the variables of ``windows`` point too."""
    with Ports() as ports:
        peer, address = ports.take(), ports.take()
    words = f"serve --name a --members a={peer} --client {address} --directory".split()
    with Process([sys.executable, *COMMAND, *words, tmp_path / "a"], tmp_path / "log"):
        until(lambda: is_listening(address))
        windows.variables["CLUSTERCONSENSUS_ADDRESS"] = address
        with StoreClient(address, timeout=PATIENCE) as client:
            client.put("ready", "yes")
            yield client


@pytest.mark.slow
def test_public_modules_import(windows):
    django = [f"clusterconsensus.django.{name}" for name in ("cache", "sessions", "testing")]
    windows.run("-c", f"import django; django.setup(); import {', '.join([*MODULES, *django])}")


# -- members

MEMBERS = [
    "enter(Participant(**participant()))",
    "sync.Participant(**participant()).start()",
    *(
        start.format(store.format(shared))
        for start in ("enter({})", "sync.{}.__enter__()")
        for store in ("Store('a', **STORE, shared={!r})", "Store.from_env(shared={!r})")
        for shared in (False, True, "process")
    ),
    "Jobs(sync.Store.from_env())",
    "asyncio.run(Listener(None, '127.0.0.1:0', lifespan=False).start())",
    "FilesSuite().crash(DIRECTORY, print)",
    "start_member(None)",
    "cache.get('color')",
    "SessionStore().create()",
    "paint.enqueue()",
]

START_MEMBERS = """
import asyncio, os, sys, django
django.setup()
from clusterconsensus import *
from clusterconsensus import sync
from clusterconsensus.django import start_member
from clusterconsensus.django.sessions import SessionStore
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Store
from clusterconsensus.testing import FilesSuite
from clusterconsensus.transport.asgi.listener import Listener
from tasks import cache, paint

DIRECTORY = os.environ["CLUSTERCONSENSUS_DIRECTORY"] = os.path.abspath("data")
STORE = dict(members={"a": "127.0.0.1:0"}, directory=DIRECTORY)

class Till(Machine):
    sold: int = 0

def participant():
    return dict(cluster="shop", member=Member("a", "127.0.0.1:0"), state=Till(),
                directory=DIRECTORY, transport=TcpTransport("127.0.0.1:0"))

def enter(member):
    asyncio.run(member.__aenter__())

for way in sys.argv[1:]:
    try:
        print(way, "returned", eval(way))
    except UnsupportedError as error:
        print(error)
"""


@pytest.mark.slow
def test_every_start_of_a_member_is_refused(windows):
    lines = windows.run("-c", START_MEMBERS, *MEMBERS).splitlines()
    assert [line[: len(REFUSAL)] for line in lines] == [REFUSAL] * len(MEMBERS)
    assert not (windows.folder / "data").exists()


# -- commands

NEW_CLUSTER = "--cluster store --name a --peer-address 127.0.0.1:1"
REFUSED = [
    "serve --name a --members a=127.0.0.1:0 --client 127.0.0.1:0 --directory data",
    "demo --seconds 5",
    "lock import -- ./import",
    "once --every 1h report -- ./report",
    "inspect data",
    "replay data --state shop:Shop --previous old",
    "history calls data",
    "snapshot save backup",
    "snapshot inspect backup",
    f"snapshot restore backup data {NEW_CLUSTER}",
    f"recover old data {NEW_CLUSTER}",
]
WORKING = {
    "kv put color red": "",
    "kv get color": "red",
    "kv get city --prefix": "Łódź",
    "store overview": "keys",
    "status": "master",
    "member list": "127.0.0.1",
    "master show": "a",
    "certs cluster certs a=127.0.0.1": "member-a.pem",
    "certs show certs/member-a.pem": "member",
    "simulate --seeds 2 --seconds 2 --jobs 2": "1 process",
    "explore --states 200": "states",
    "completion bash": "complete",
}
FOR_CLASSES = ["call sell 2", "read total"]
ENDLESS = {"top --json": "members", "kv watch ready": "yes"}

RUN_COMMANDS = """
import sys
from clusterconsensus.cli import main
for command in sys.argv[1:]:
    try:
        status = main(command.split())
    except SystemExit as end:
        status = end.code
    print(f"exit {status}", end="\\0")
"""


def outputs_of(windows, commands):
    outputs = windows.run("-c", RUN_COMMANDS, *commands).split("\0")[:-1]
    return zip(commands, outputs, strict=True)


def responds_to_change(process, store):
    store.put("ready", "yes")
    return select.select([process.stdout], [], [], 0.1)[0]


def test_every_command_has_a_row():
    tested = {each.split()[0] for each in (*REFUSED, *WORKING, *FOR_CLASSES, *ENDLESS, "worker")}
    assert tested == {name for names in PARSERS.values() for name in names}


@pytest.mark.slow
def test_commands_that_need_unix_are_refused(windows):
    for command, output in outputs_of(windows, REFUSED):
        message, status = output.splitlines()
        assert f"'{command.split()[0]}' and {REFUSAL}" in message
        assert status == "exit 2"


@pytest.mark.slow
def test_other_commands_work(windows, store):
    store.put("city", "Łódź")
    for command, output in outputs_of(windows, WORKING):
        assert output.endswith("exit 0"), (command, output)
        assert WORKING[command] in output, (command, output)
    for command, output in outputs_of(windows, FOR_CLASSES):
        assert "a store is not a Machine" in output, (command, output)  # the member's response
    for command, text in ENDLESS.items():
        with windows.start(*COMMAND, *command.split()) as process:
            until(lambda: responds_to_change(process, store))
            read_until(process, text)
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE) == 130


# -- clients and workers


@pytest.mark.slow
def test_client_without_a_member_names_the_address(windows):
    program = """
import sys
from clusterconsensus import NotAppliedError
from clusterconsensus.sync import Client
with Client(sys.argv[1], "shop", timeout=0.01) as client:
    try:
        client.status()
    except NotAppliedError as error:
        print(error)
"""
    with Ports() as ports:
        output = windows.run("-c", program, address := ports.take())
    assert output.startswith(f"no member of 'shop' answers: {address}: ")


@pytest.mark.slow
def test_busy_client_logs_nothing(windows, store):
    program = """
from clusterconsensus.sync import Store
with Store.from_env() as store:
    print([store.counter("n").add() for _ in range(50)][-1])
"""
    assert windows.run("-c", program).split() == ["50"]


@pytest.mark.slow
def test_ctrl_c_interrupts_a_blocking_call_and_releases_its_lock(windows, store):
    program = """
from clusterconsensus.sync import Store
try:
    with Store.from_env() as store, store.lock("own", ttl=3600), store.lock("taken"):
        pass
except KeyboardInterrupt:
    raise SystemExit(7)
"""
    with store.lock("taken"), windows.start("-c", program) as process:
        until(lambda: len(store.range("lock/taken/").kvs) == 2, pause=0.05)
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 7
    assert not store.range("lock/own/").kvs


BLOCKING_JOBS = """
import threading, time
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store
jobs = Jobs(Store.from_env())

@jobs.queue("mails", max_tries=1, time_limit=0.5, stop_at_limit=True)
def send(mail: str):
    try:
        while mail == "endless":
            time.sleep(0.01)
        if mail == "hanging":
            threading.Event().wait()
    finally:
        print("left", mail)
"""
ASYNC_JOBS = """
import asyncio
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import Store
jobs = Jobs(Store.from_env())

@jobs.queue("mails", max_tries=1, time_limit=0.5, stop_at_limit=True)
async def send(mail: str):
    try:
        if mail == "endless":
            await asyncio.Event().wait()
    finally:
        print("left", mail)
"""
SELECTOR_LOOP = """
import asyncio
if policy := getattr(asyncio, "WindowsSelectorEventLoopPolicy", None):
    asyncio.set_event_loop_policy(policy())
"""
WORKERS = {
    "blocking": (BLOCKING_JOBS, "endless", "left endless"),
    "async": (ASYNC_JOBS, "endless", "left endless"),
    "selector loop": (SELECTOR_LOOP + BLOCKING_JOBS, "endless", "left endless"),
    "hanging": (BLOCKING_JOBS, "hanging", "it is not retried until it ends"),
}


def stop_worker(worker):
    worker.send_signal(signal.SIGINT)
    read_until(worker, "the worker has stopped")
    assert worker.wait(PATIENCE) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("source", "mail", "text"), WORKERS.values(), ids=WORKERS)
def test_worker_continues_after_a_time_limit_until_ctrl_c(windows, store, source, mail, text):
    (windows.folder / "shop.py").write_text(source)
    del windows.variables["DJANGO_SETTINGS_MODULE"]
    with windows.start(*COMMAND, "worker", "shop", "--grace", "0.2") as worker:
        store.queue("mails").put(json.dumps(mail))
        read_until(worker, text)
        store.queue("mails").put(json.dumps("short"))
        read_until(worker, "left short")
        stop_worker(worker)


@pytest.mark.slow
def test_django_worker_runs_a_task_until_ctrl_c(windows, store):
    windows.run("-c", "import django; django.setup(); import tasks; tasks.paint.enqueue()")
    with windows.start(*MANAGE, "clusterconsensus_worker") as worker:
        read_until(worker, "painted red")
        stop_worker(worker)


REFUSED_WORKERS = {
    "clusterconsensus worker blocking_shop": (4, REFUSAL),
    "clusterconsensus worker async_shop": (4, REFUSAL),
    "clusterconsensus worker blocking_shop --processes 2": (2, "--processes does not work on"),
    "django clusterconsensus_worker": (1, REFUSAL),
    "django clusterconsensus_worker --reload": (1, "--reload does not work on Windows"),
}


@pytest.mark.slow
@pytest.mark.parametrize("command", REFUSED_WORKERS)
def test_worker_that_needs_unix_is_refused(windows, command):
    (windows.folder / "blocking_shop.py").write_text(BLOCKING_JOBS)
    (windows.folder / "async_shop.py").write_text(ASYNC_JOBS)
    windows.variables["CLUSTERCONSENSUS_DIRECTORY"] = str(windows.folder / "data")
    status, text = REFUSED_WORKERS[command]
    assert text in windows.run("-m", *command.split(), status=status)


# -- an application's tests


@pytest.mark.slow
def test_temporary_stores_work_also_in_frozen_time(windows):
    program = """
import asyncio, freezegun
from clusterconsensus.testing import BlockingTemporaryStore, TemporaryStore

async def main():
    async with TemporaryStore() as store:
        await store.put("color", "red")
        await store.participant.snapshot()
        print(await store.get("color"))

asyncio.run(main())
with freezegun.freeze_time("2001-01-01"), BlockingTemporaryStore() as store:
    store.put("color", "red", ttl=3600)
    print(store.advance(3601).year > 2001, store.get("color"))
    store.queue("mails").put("ada", delay=60)
    store.run_until_empty(store.queue("mails"), lambda entry: print(entry.value))
"""
    assert windows.run("-c", program).splitlines() == ["b'red'", "True None", "b'ada'"]


TEST_RUNNERS = {
    "django test": "Ran 2 tests",
    "pytest --disable-plugin-autoload -p clusterconsensus.django.testing": "2 passed",
}


@pytest.mark.slow
@pytest.mark.parametrize("command", TEST_RUNNERS)
def test_each_django_test_gets_an_empty_store(windows, command):
    assert TEST_RUNNERS[command] in windows.run("-m", *command.split())

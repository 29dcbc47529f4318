"""Members, workers and blocking clients import all of the library's code before they serve."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from clusterconsensus.sync import StoreClient
from clusterconsensus.util.paths import SOCKET
from tests.harness.commands import run_process
from tests.harness.processes import Process, read_text
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

pytestmark = pytest.mark.slow

STARTING = (
    "cli.commands.serve:_etcd",
    "cli.parsers.one_line:",
    "client.channel:http_connector",
    "client:Client.from_env",
    "participant.participant:Participant.from_env",
    "storage.disk_thread:",
    "store.config.from_env:_member_arguments",
    "store.shared:SharedStore.__init__",
    "store.shared.config:MemberConfig.services",
    "store.store:Store.__new__",
    "store.store:_client",
    "transport.registry:_registered",
)
"""Functions that run only while options are parsed, or a member or client is created."""
CLASS_CLIENT = ("client:Client.",)
FOR_CLASSES = (*CLASS_CLIENT, "calls.refusal_fields:")
"""The code for calls of a class, which a store's client never runs."""

CLASS = """
import os, pathlib
from clusterconsensus import Machine, Refusal, query, sync

class SoldOut(Refusal):
    seats: set[int]

class Seats(Machine):
    sold: int = 0
    def sell(self) -> None:
        if self.sold:
            refusal = SoldOut("sold out")
            refusal.seats = {1}
            raise refusal
        self.sold += 1
    @query
    def count(self) -> int:
        return self.sold

with sync.Participant.from_env(Seats()) as member, sync.Client.from_env() as client:
    pathlib.Path(os.environ["IMPORT_SPY"], "serving").touch()
    member.call(Seats.sell)
    try:
        client.call(Seats.sell)
    except SoldOut as refusal:
        assert refusal.seats == {1}
    assert client.read(Seats.count) == member.read(Seats.count) == 1
    member.snapshot()
"""
STORE = """
import sys
from clusterconsensus.sync import Store

store = Store.from_env(shared=True)
print("started", flush=True)
sys.stdin.read()
with store.lock("lock"), store.watch("key") as changes:
    store.put("key", "value")
    next(changes)
store.queue("queue").put("entry")
with store.queue("queue").take():
    store.map("map", int).get("key")
store.close()
"""
JOBS = """
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store

jobs = Jobs(Store.from_env())

@jobs.queue("work")
def work(path):
    open(path, "w").close()
"""


class Spy:
    """Watches the imports of the processes that get its variables."""

    def __init__(self, directory):
        self.directory = directory
        path = os.pathsep.join([str(Path(__file__).with_name("import_spy")), str(directory)])
        self.variables = {"IMPORT_SPY": str(directory), "PYTHONPATH": path}

    def begin(self):
        (self.directory / "serving").touch()

    def lines(self, name):
        return set(read_text(self.directory / name).splitlines())

    def check(self, *, exited, unused=()):
        assert self.lines("late") == set()
        pending = [each for each in self.lines("pending") if not each.startswith(STARTING + unused)]
        assert not pending, "\n".join(pending)
        assert len(self.lines("exited")) >= exited

    def python(self, *arguments, variables):
        command = [sys.executable, *arguments]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        return Process(command, env=os.environ | variables | self.variables, **pipes)


@pytest.fixture
def spy(tmp_path):
    return Spy(tmp_path)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("served"), "a") as served:
        yield served


def test_spy_reports_late_and_pending_imports(spy):
    spy.begin()
    with spy.python("-c", "import clusterconsensus.client", variables={}) as process:
        assert process.wait(PATIENCE) == 0
    assert "clusterconsensus.client.channel" in spy.lines("late")
    assert "client.channel:http_connector" in spy.lines("pending")


@pytest.mark.essential
def test_served_members_import_nothing_for_work_a_snapshot_an_election_and_a_stop(spy, tmp_path):
    served = Served(tmp_path, "abc")
    served.environment |= spy.variables
    with served:
        spy.begin()
        for command in ("kv put k v", "status", f"snapshot save {tmp_path}/backup"):
            assert served.command(*command.split()).returncode == 0
        assert len(served.metrics()) == 3
        served.stop(served.until("a", lambda view: view.master).master["master"]["id"])
        assert served.command("kv", "put", "k", "w").returncode == 0
    spy.check(exited=3, unused=CLASS_CLIENT)


def test_member_of_a_class_and_its_blocking_client_import_nothing(spy, tmp_path):
    variables = {"CLUSTERCONSENSUS_DIRECTORY": f"{tmp_path}/a", "CLUSTERCONSENSUS_CLUSTER": "shop"}
    with spy.python("-c", CLASS, variables=variables) as process:
        assert process.wait(PATIENCE) == 0
    spy.check(exited=1)


def test_process_that_takes_over_a_shared_member_imports_nothing(spy, tmp_path):
    variables = {"CLUSTERCONSENSUS_DIRECTORY": f"{tmp_path}/a"}
    with spy.python("-c", STORE, variables=variables) as first:
        until((tmp_path / "a" / SOCKET).exists)
        with spy.python("-c", STORE, variables=variables) as second:
            assert first.stdout.readline() == second.stdout.readline() == b"started\n"
            spy.begin()
            for process in first, second:
                process.stdin.close()
                assert process.wait(PATIENCE) == 0
    spy.check(exited=2, unused=CLASS_CLIENT)


def test_imports_leave_prometheus_to_read_its_variables_later():
    program = "from clusterconsensus.store import SharedStore; import clusterconsensus.admin, sys"
    check = "SharedStore; assert 'prometheus_client' not in sys.modules"
    run_process([sys.executable, "-c", f"{program}; {check}"], check=True)


def test_etcd_listener_imports_the_code_for_metrics_before_it_serves():
    program = (
        "import sys; from unittest.mock import Mock\n"
        "from clusterconsensus.etcd.monitoring import Monitoring\n"
        "Monitoring(Mock()); assert 'clusterconsensus.monitoring.prometheus' in sys.modules"
    )
    run_process([sys.executable, "-c", program], check=True)


def test_blocking_store_client_imports_nothing(spy, served):
    with spy.python("-c", STORE, variables=served.environment) as process:
        assert process.stdout.readline() == b"started\n"
        spy.begin()
        process.stdin.close()
        assert process.wait(PATIENCE) == 0
    spy.check(exited=1, unused=FOR_CLASSES)


@pytest.mark.parametrize("option", ["--threads=1", "--processes=1"])
def test_worker_imports_nothing_for_a_job_and_a_stop(spy, served, tmp_path, option):
    (tmp_path / "shop.py").write_text(JOBS)
    command = ("-m", "clusterconsensus", "worker", "shop:jobs", option)
    with (
        StoreClient(served.clients["a"]) as store,
        spy.python(*command, variables=served.environment) as worker,
    ):
        store.queue("work").put(f"{tmp_path}/first")
        until((tmp_path / "first").exists)
        spy.begin()
        store.queue("work").put(f"{tmp_path}/second")
        until((tmp_path / "second").exists)
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(PATIENCE) == 0
    spy.check(exited=1, unused=(*FOR_CLASSES, "admin.listener:"))  # this worker is no member

"""Unchanged Airflow runs a DAG with the guide's variables, while the master is killed.

``make airflow`` installs Airflow in its own environment, with the client of 0.17.0, and runs this
file in a network namespace that has only loopback. The members run this source.
"""

import contextlib
import os
import secrets
import shutil
import sqlite3
from pathlib import Path

import pytest

from clusterconsensus import sync
from tests.harness.commands import run_process
from tests.harness.ports import free_ports
from tests.harness.processes import Process, read_text
from tests.harness.waiting import until
from tests.harness.web import fetch
from tests.support.documents import example
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

SLOTS = 2
NOTES = ["split", "square-1", "square-2", "square-3", "square-4", "total-30"]


def guide_variables(addresses):
    """Return the guide's variables, with these addresses for the members."""
    block = example("celery/airflow")
    for number, address in enumerate(addresses, 1):
        block = block.replace(f"10.0.0.{number}:7200", address)
    assert "10.0.0." not in block
    return dict(line.split("=", 1) for line in block.splitlines())


class Airflow(contextlib.ExitStack):
    """An API server, a scheduler and a worker, whose database is SQLite."""

    def __init__(self, home, variables):
        super().__init__()
        self.home = home
        self._processes = []
        (port,) = free_ports(1)
        self._url = f"http://127.0.0.1:{port}"
        self._environment = variables | {
            "PATH": os.environ["PATH"],
            "HOME": str(home),
            "AIRFLOW_HOME": str(home),
            "AIRFLOW__API__HOST": "127.0.0.1",
            "AIRFLOW__API__PORT": str(port),
            "AIRFLOW__API__BASE_URL": self._url,
            "AIRFLOW__API_AUTH__JWT_SECRET": secrets.token_hex(),
            "AIRFLOW__CORE__HOSTNAME_CALLABLE": "socket.gethostname",  # needs no DNS
            "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
            # On a busy machine, the API server's first response to a worker takes long.
            "AIRFLOW__WORKERS__EXECUTION_API_TIMEOUT": str(PATIENCE),
            "DO_NOT_TRACK": "1",
            "OTEL_SDK_DISABLED": "true",
        }

    def start(self):
        (self.home / "dags").mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("airflow_dag.py"), self.home / "dags")
        for command in (["db", "migrate"], ["dags", "reserialize"]):
            run_process(["airflow", *command], cwd=self.home, env=self._environment, check=True)
        self._spawn("api-server")
        self._spawn("celery", "worker", "--skip-serve-logs", "--concurrency", SLOTS)
        self.until(lambda: fetch(f"{self._url}/api/v2/version"), "the API server responds")
        self._spawn("scheduler", "--skip-serve-logs")

    def _spawn(self, name, *arguments):
        options = {"cwd": self.home, "env": self._environment, "is_group": True}
        process = Process(["airflow", name, *arguments], self.home / f"{name}.log", **options)
        self._processes.append(self.enter_context(process))
        self.callback(lambda: print(f"--- {name}\n{process.logged()}"))

    def until(self, condition, what):
        """Wait for a condition, while no process of Airflow may exit and no task may fail."""

        def check():
            assert [each.args for each in self._processes if each.poll() is not None] == []
            assert self.query("SELECT task_id FROM task_instance WHERE state = 'failed'") == []
            return condition()

        until(check, what, seconds=5 * PATIENCE, pause=0.5)

    def query(self, statement):
        database = sqlite3.connect(self.home / "airflow.db", timeout=PATIENCE)
        with contextlib.closing(database):
            return database.execute(statement).fetchall()

    def notes(self):
        return sorted(read_text(self.home / "notes").split())


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_each_task_of_a_dag_runs_once_while_the_master_is_killed(tmp_path):
    with (
        Served(tmp_path, "abc") as served,
        sync.StoreClient(list(served.clients.values())) as store,
        Airflow(tmp_path / "airflow", guide_variables(served.clients.values())) as airflow,
    ):
        queue = store.queue("celery:default")
        airflow.start()
        airflow.until(lambda: len(airflow.notes()) == 1 + SLOTS, "two parallel tasks run")
        airflow.until(lambda: queue.size() == 4, "the other two wait in the store")

        with sync.Client(list(served.clients.values()), "store") as client:
            served.kill(client.status()["master"]["id"])
        (airflow.home / "go").touch()

        ended = "SELECT state FROM dag_run WHERE end_date IS NOT NULL"
        airflow.until(lambda: airflow.query(ended), "the DAG has ended")
        airflow.until(lambda: not queue.size(), "no message can be delivered again")
        assert airflow.query(ended) == [("success",)]
        tries = airflow.query("SELECT state, try_number FROM task_instance")
        assert tries == [("success", 1)] * len(NOTES)
        assert airflow.notes() == NOTES

        def successes_read_from_the_store():
            return read_text(airflow.home / "scheduler.log").count("event with state success")

        airflow.until(lambda: successes_read_from_the_store() == len(NOTES), "all results are read")

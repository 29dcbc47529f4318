"""Workers that are killed while they run tasks, also beside members and workers of 0.6.0."""

import contextlib
import json
import random
import sys
from collections import Counter

import django
import pytest

from clusterconsensus import ConsensusError, sync
from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.harness.ports import Ports
from tests.harness.processes import Process
from tests.harness.waiting import until
from tests.jobs.processes import Site
from tests.support.patience import BUSY, PATIENCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked

pytestmark = pytest.mark.slow

SETTINGS = """
from clusterconsensus import sync

store = sync.StoreClient({addresses})
INSTALLED_APPS = {apps} + ["clusterconsensus.django"]
OPTIONS = {{"STORE": "settings.store", "CLAIM_TTL": {ttl}}}
BACKEND = "clusterconsensus.django.tasks.TaskBackend"
TASKS = {{"default": {{"BACKEND": BACKEND, "OPTIONS": OPTIONS}}}}
"""

TASKS = """
import os, signal, time
from clusterconsensus.django.tasks.framework import package, signals

def note(name, text):
    with open(name, "a") as file:
        file.write(f"{text}\\n")

@package.task(takes_context=True)
def work(context, number, dies_in=""):
    note("began", f"{number} {context.attempt} {os.getpid()}")
    if dies_in == "task" and context.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.01)
    return context.attempt

def receive(task_result, **kwargs):
    note("finished", f"{task_result.args[0]} {work.get_result(task_result.id).status}")

def die(task_result, **kwargs):
    if "receiver" in task_result.args:
        os.kill(os.getpid(), signal.SIGKILL)

signals.task_finished.connect(die)
signals.task_finished.connect(receive)
"""


class Cluster(Site):
    """Three members and their workers. Those with a ``source`` run the library from there."""

    def __init__(self, directory, source_of_c=None):
        super().__init__(directory)
        ports = self.enter_context(Ports())
        self._peers = ",".join(f"{name}={ports.take()}" for name in "abc")
        self._clients = {name: ports.take() for name in "abc"}
        self.members = {name: self.member(name, name == "c" and source_of_c) for name in "abc"}
        addresses, apps = list(self._clients.values()), ["django_tasks"] * (django.VERSION < (6,))
        self.write("settings.py", SETTINGS.format(addresses=addresses, apps=apps, ttl=3 * BUSY))
        self.write("shop.py", TASKS)
        self.environment["DJANGO_SETTINGS_MODULE"] = "settings"
        self.store = self.enter_context(sync.StoreClient(addresses))
        self.client = self.enter_context(sync.Client(addresses, "store"))
        until(self.store.range, "the cluster serves", ignoring=ConsensusError)

    def start(self, source, *arguments):
        variables = self.environment | ({"PYTHONPATH": str(source)} if source else {})
        command, log = [sys.executable, *arguments], self.directory / "log"
        return self.enter_context(Process(command, log, cwd=self.directory, env=variables))

    def member(self, name, source=None):
        flags = f"--name {name} --members {self._peers} --client {self._clients[name]}"
        command = f"-m clusterconsensus serve {flags} --directory {name}"
        return self.start(source, *command.split())

    def worker(self, source=None):
        return self.start(source, "-m", "django", "clusterconsensus_worker", "--threads", "2")

    def enqueue(self, arguments, source=None):
        program = "import django\ndjango.setup()\nfrom shop import work\n"
        program += f"for each in {arguments}: work.enqueue(*each)"
        assert self.start(source, "-c", program).wait(4 * PATIENCE) == 0

    def attempts(self):
        """Return the task, the attempt and the process of each start."""
        return [tuple(map(int, line.split())) for line in self.lines("began")]

    def kill_at_work(self, worker, starts):
        """Kill a worker when it has begun some more tasks."""

        def count():
            return sum(pid == worker.pid for _, _, pid in self.attempts())

        goal = count() + starts
        queue = self.store.queue("django-tasks:default:default")
        until(lambda: count() >= goal or not queue.size(), "it has begun", seconds=4 * PATIENCE)
        worker.end()

    def is_drained(self):
        with contextlib.suppress(ConsensusError):
            return not self.store.queue("django-tasks:default:default").size()

    def check(self, count):
        """Wait for the end, check each task's history, and return its record by its number."""
        until(self.is_drained, "all tasks have ended", seconds=4 * PATIENCE, pause=0.1)
        stored = self.store.range("django-tasks:default/results/").kvs
        records = {each["args"][0]: each for each in (json.loads(kv.value) for kv in stored)}
        assert sorted(records) == list(range(count))
        starts = [(number, attempt) for number, attempt, _ in self.attempts()]
        assert len(set(starts)) == len(starts)
        for number, record in records.items():
            last = max(attempt for each, attempt in starts if each == number)
            assert record["status"] == "SUCCESSFUL"
            assert record["return_value"] == len(record["worker_ids"]) == last
        signals = Counter(self.lines("finished"))
        assert {(line.split()[1], times) for line, times in signals.items()} == {("SUCCESSFUL", 1)}
        return records


def test_kill_in_a_task_repeats_it_and_kill_in_a_receiver_repeats_nothing(tmp_path):
    with Cluster(tmp_path) as cluster:
        cluster.enqueue([(0, "receiver"), (1, ""), (2, "task"), (3, "")])
        command = "-m", "django", "clusterconsensus_worker"
        assert [cluster.start(None, *command).wait(2 * PATIENCE) for _ in range(2)] == [-9, -9]
        cluster.worker()
        records = cluster.check(4)
        assert [records[number]["return_value"] for number in range(4)] == [1, 1, 2, 1]
        assert not cluster.store.range("django-tasks:default/unfinished/").kvs


def test_kills_of_busy_workers_and_of_the_master_lose_no_task(tmp_path):
    rng = random.Random(1)
    with Cluster(tmp_path) as cluster:
        cluster.enqueue([(number,) for number in range(200)])
        for _ in range(5):
            cluster.kill_at_work(cluster.worker(), rng.randint(3, 12))
        began, _ = len(cluster.attempts()), cluster.worker()
        until(lambda: len(cluster.attempts()) > began + 5, seconds=2 * PATIENCE)
        cluster.members[cluster.client.status()["master"]["id"]].end()
        assert any(record["return_value"] > 1 for record in cluster.check(200).values())
        assert not cluster.store.range("django-tasks:default/unfinished/").kvs


def test_old_and_new_workers_share_tasks_before_and_after_the_last_member_is_upgraded(
    tmp_path, tmp_path_factory
):
    old = unpacked(PREVIOUS.commit, tmp_path_factory)
    with Cluster(tmp_path, source_of_c=old) as cluster:
        for level, first in ((PREVIOUS.level, 0), (FEATURE_LEVEL, 60)):
            until(lambda: cluster.client.status()["feature_level"] == level)  # noqa: B023
            cluster.enqueue([(first + number,) for number in range(30)], old)
            cluster.enqueue([(first + number,) for number in range(30, 60)])
            for source in (None, old):
                cluster.kill_at_work(cluster.worker(source), 5)
            with cluster.worker(old), cluster.worker():
                cluster.check(first + 60)
            if level == PREVIOUS.level:
                cluster.members["c"].end()
                cluster.member("c")

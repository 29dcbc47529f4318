"""The Celery guide's deployments, under Compose and under systemd, and their common steps."""

import json
import time
from abc import ABC, abstractmethod

from tests.harness.web import fetch
from tests.support.documents import example
from tests.system.deployments import shipped
from tests.system.deployments.commands import run, wait
from tests.system.deployments.debian import DEBIAN
from tests.system.deployments.installation import INSTALLED
from tests.system.deployments.load import post
from tests.system.deployments.machine import Machine
from tests.system.deployments.systemd import Serve

ADDRESS = "10.0.0.1"
"""The host whose web server gets the requests."""
LONG_TASK_SECONDS = 20
"""Longer than a member needs to stop, and than Docker's default grace period."""


class CelerySite(ABC):
    """Three members, with the web server, workers and beats of the example as their clients."""

    name: str

    def __init__(self):
        self._pages = {}
        """The argument of each task that was sent, by its id."""

    @abstractmethod
    def start(self):
        """Install and start everything, as the guide says."""

    @abstractmethod
    def status(self):
        """Return the output of ``status --json``."""

    @abstractmethod
    def kill_member(self, name):
        """Kill a member, and keep it down."""

    @abstractmethod
    def start_member(self, name):
        """Start a killed member again."""

    @abstractmethod
    def restart_workers(self):
        """Stop all workers at once, and start them again."""

    @abstractmethod
    def restart_all(self):
        """Stop and start the members and their clients."""

    @abstractmethod
    def logs(self):
        """Return all that was logged since the first start."""

    def run(self):
        """Take all steps. After each, tasks and ticks must work, and no task may have run twice."""
        steps = {
            "first start": self.start,
            "master is killed": self._kill_master,
            "restart of all workers": self._restart_busy_workers,
            "restart of everything": self.restart_all,
        }
        for title, step in steps.items():
            began = time.monotonic()
            try:
                step()
                wait(self.status, "the cluster is healthy")
                self._check()
            except AssertionError as error:
                raise AssertionError(f"{title}: {error}") from error
            print(f"{self.name}: {title}: passed in {time.monotonic() - began:.0f} s", flush=True)

    def _kill_master(self):
        members = json.loads(wait(self.status, "the cluster is healthy"))["members"]
        (master,) = (name for name in members if members[name]["role"] == "master")
        self._start_long_task()
        self.kill_member(master)
        self._check()
        self.start_member(master)

    def _restart_busy_workers(self):
        self._start_long_task()
        self.restart_workers()

    def _send(self, pages):
        task_id = post(ADDRESS, f"/reports/{pages}")["id"]
        self._pages[task_id] = pages
        return task_id

    def _wait_for(self, task_id, state, report=None):
        url = f"http://{ADDRESS}:8000/reports/{task_id}"
        expected = {"state": state, "report": report}
        wait(lambda: json.loads(fetch(url) or "null") == expected, f"{task_id} is {expected}")

    def _start_long_task(self):
        self._wait_for(self._send(LONG_TASK_SECONDS), "STARTED")

    def _ticks(self):
        return self.logs().count("checking the stock")

    def _check(self):
        wait(lambda: self._send(0), "the web server accepts a task")
        for _ in range(5):
            self._send(0)
        for task_id, pages in self._pages.items():
            self._wait_for(task_id, "SUCCESS", f"{pages} pages")
        ticks = self._ticks()
        wait(lambda: self._ticks() > ticks, "a scheduled task runs")
        logs = self.logs()
        for task_id in self._pages:
            runs = logs.count(f"[{task_id}]: writing the report")
            assert runs == 1, f"task {task_id} ran {runs} times"


class CeleryCompose(CelerySite):
    """The Compose file on one host."""

    name = "celery-compose"
    file = "examples/deploy/celery/compose.yaml"

    def __init__(self, workspace):
        super().__init__()
        self._host = Machine("docker", ADDRESS, workspace, DEBIAN / "root")
        run("mount", "--bind", INSTALLED, self._host.add_disk("/images"))

    def _compose(self, arguments):
        return self._host.shell(f"docker compose -f {self.file} {arguments}")

    def start(self):
        self._host.boot()
        # The journal outlasts containers. By default, Docker would try a public DNS server.
        engine = {"log-driver": "journald", "dns": [ADDRESS]}
        self._host.write("/etc/docker/daemon.json", json.dumps(engine))
        self._host.write(self.file, shipped.file("celery/compose.yaml"))
        self._host.shell("systemctl start docker; docker load < /images/celery-shop.tar")
        _build, start = example("celery/container-commands").splitlines()
        self._host.shell(start)

    def status(self):
        return self._compose("exec -T a clusterconsensus status --json")

    def kill_member(self, name):
        self._compose(f"kill {name}")

    def start_member(self, name):
        self._compose(f"start {name}")

    def restart_workers(self):
        self._compose("up --wait --force-recreate --no-deps worker")

    def restart_all(self):
        self._start_long_task()  # the members must outlast it
        self._compose("down")
        self._compose("up --wait")

    def logs(self):
        return self._host.journal()


class CeleryHosts(Serve):
    """Each host runs ``serve`` with TLS, and the example's web server, worker and beat."""

    def install(self, host):
        host.write("/srv/shop/shop.py", shipped.file("celery/shop.py"))
        host.write("/etc/shop/env", example("celery-production/worker-variables"))
        self.enable(host, *self.units, "shop-web", "celery-worker", "celery-beat")


class CelerySystemd(CelerySite):
    """The units on three hosts."""

    name = "celery-systemd"

    def __init__(self, workspace):
        super().__init__()
        self._platform = CeleryHosts(workspace)

    def start(self):
        self._platform.start()

    def status(self):
        return self._platform.shell("a", "clusterconsensus status --json")

    def kill_member(self, name):
        self._platform.shell(name, "sudo systemctl kill -s KILL clusterconsensus; stop_member")

    def start_member(self, name):
        self._platform.shell(name, "start_member")

    def restart_workers(self):
        self._platform.on_all_hosts(lambda host: host.shell("systemctl restart celery-worker"))

    def restart_all(self):
        self._platform.restart_all()

    def logs(self):
        return self._platform.logs()

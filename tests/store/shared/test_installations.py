"""Deploys: the member's process does not outlive the installation that it runs from."""

import contextlib
import os
import shutil
import sys
import sysconfig
import time
import venv
from pathlib import Path

import pytest

from clusterconsensus.store.shared.process.roster import LINGER_SECONDS, OFFER_SECONDS
from tests.harness.commands import run_process
from tests.harness.processes import PIPES, Process
from tests.store.shared.helpers import member_pid, stop_member
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked

pytestmark = pytest.mark.slow

WORKER = """
import logging, os, sys
from clusterconsensus.sync import Store
logging.basicConfig(level="INFO")
if "PAUSED" in os.environ:
    import clusterconsensus.store.shared
    input("\\n")
store = Store.from_env()
print(flush=True)
for _ in sys.stdin:
    print(store.counter("n").add(), flush=True)
"""


class Host:
    def __init__(self, home, stack):
        self.home, self._stack = home, stack
        self.directory = home / "data"
        self._variables = {"CLUSTERCONSENSUS_DIRECTORY": str(self.directory)}
        stack.callback(stop_member, self.directory)

    def install(self, name):
        """Create a virtualenv with links to this one's packages; return their folder."""
        venv.create(self.home / name, symlinks=True)
        site = Path(sysconfig.get_path("purelib", "venv", {"base": self.home / name}))
        for each in Path(sysconfig.get_path("purelib")).iterdir():
            (site / each.name).symlink_to(each)
        return site

    def start(self, name=None, **variables):
        command = [self.home / name / "bin/python" if name else sys.executable, "-c", WORKER]
        options = {"cwd": self.home, "env": self._variables | variables, "text": True, **PIPES}
        worker = Process(command, self.home / "log", **options)
        self._stack.enter_context(worker)
        assert worker.stdout.readline()
        return worker

    def command(self, *words):
        command = [sys.executable, "-m", "clusterconsensus", *words]
        return run_process(command, cwd=self.home, env=self._variables, timeout=PATIENCE).returncode

    def restarted(self, pid):
        until(lambda: member_pid(self.directory) not in (None, pid))
        return member_pid(self.directory)

    @property
    def log(self):
        return (self.home / "log").read_text()


@pytest.fixture
def host(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Host(tmp_path, stack)


def add(worker):
    print(file=worker.stdin, flush=True)
    return int(worker.stdout.readline())


def stop(worker):
    worker.stdin.close()
    assert worker.wait(PATIENCE) == 0


@pytest.mark.parametrize("old_worker_stays", [False, True])
def test_backup_works_after_the_previous_virtualenv_is_deleted(host, old_worker_stays):
    for name in ("old", "new"):
        host.install(name)
    old, new = host.start("old"), host.start("new")
    first = member_pid(host.directory)
    assert add(old) == 1
    if not old_worker_stays:
        stop(old)
        host.restarted(first)
    shutil.rmtree(host.home / "old")
    host.restarted(first)
    assert add(new) == 2
    assert host.command("snapshot", "save", "daily.snap") == host.command("status") == 0
    assert host.log.count("the shared member runs in") == 2


def test_member_stays_while_no_worker_can_start_another(host):
    for name in ("old", "older", "new"):
        host.install(name)
    old, older = host.start("old"), host.start("older")
    first = member_pid(host.directory)
    for name in ("older", "old"):
        shutil.rmtree(host.home / name)
    until(lambda: "was deleted; the member restarts as soon as" in host.log)
    assert (add(older), add(old), member_pid(host.directory)) == (1, 2, first)
    host.start("new")
    host.restarted(first)
    assert add(old) == 3


def test_member_of_short_command_stays_for_worker_that_cannot_start_another(host):
    for name in ("old", "new"):
        host.install(name)
    old = host.start("old")
    first = member_pid(host.directory)
    shutil.rmtree(host.home / "old")
    command = host.start("new")
    second = host.restarted(first)
    assert add(command) == 1
    stop(command)
    end = time.monotonic() + LINGER_SECONDS + OFFER_SECONDS + 2
    until(lambda: member_pid(host.directory) != second or time.monotonic() > end)
    assert member_pid(host.directory) == second
    assert add(old) == 2
    host.install("old")
    host.restarted(second)
    assert add(old) == 3


def test_dependency_that_is_upgraded_in_place_reaches_the_member_after_a_reload(host):
    site = host.install("only")
    # On a busy machine, a worker's imports can take longer than the member lingers.
    old, reloaded = host.start("only"), host.start("only", PAUSED="1")
    first = member_pid(host.directory)
    stop(old)
    print(file=reloaded.stdin, flush=True)
    assert reloaded.stdout.readline()
    stop(reloaded)
    assert member_pid(host.directory) == first
    next(site.glob("uvicorn-*.dist-info")).rename(site / "uvicorn-99.dist-info")
    host.start("only")
    assert member_pid(host.directory) not in (None, first)


def test_link_to_the_current_release_does_not_hide_a_deploy(host):
    for name in ("old", "new"):
        host.install(name)
    link = host.home / "current"
    link.symlink_to("old")
    old = host.start("current")
    first = member_pid(host.directory)
    link.unlink()
    link.symlink_to("new")
    host.start("current")
    stop(old)
    second = host.restarted(first)
    if sys.platform == "linux":
        assert os.fsencode(host.home / "new/lib") in Path(f"/proc/{second}/environ").read_bytes()


def test_upgrade_restarts_the_member_once(host, tmp_path_factory):
    running = host.start(PYTHONPATH=str(unpacked(PREVIOUS.commit, tmp_path_factory)))
    pid = member_pid(host.directory)
    arriving = host.start()
    assert (add(running), add(arriving)) == (1, 2)
    assert member_pid(host.directory) == pid
    stop(running)
    host.restarted(pid)
    assert add(arriving) == 3
    assert host.log.count("the shared member runs in") <= 2
    assert "ERROR" not in host.log

"""A module-level store under real application servers, through reloads and killed workers."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import Process
from tests.participant.helpers import Ports
from tests.store.shared.helpers import member_pid, stop_member
from tests.support.patience import PATIENCE
from tests.support.searches import combined
from tests.sync.helpers import served, until

pytestmark = pytest.mark.search

GUNICORN = "-m gunicorn -w 3 -b {address} applications:wsgi"
SERVERS = {
    "gunicorn-preload": f"{GUNICORN} --preload",
    "gunicorn": GUNICORN,
    "gunicorn-gevent": f"{GUNICORN} -k gevent",
    "gunicorn-gevent-preload": f"{GUNICORN} -k gevent --preload",
    # If a worker is killed during a health check, uvicorn ignores signals until that times out.
    "uvicorn": f"-m uvicorn --workers 2 --timeout-worker-healthcheck {PATIENCE / 2:.0f} "
    "--port {port} applications:asgi",
    "django": "applications.py runserver {address}",
    "celery": "-m celery -A applications worker -c 2 --max-tasks-per-child 3 --without-mingle",
}


CASES = [(name, mode) for name in SERVERS for mode in ("process", "other")]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "mode"), combined(CASES, [("gunicorn-preload", "process")]))
def test_workers_exclude_each_other_across_restarts(name, mode, tmp_path):
    """The other mode is ``shared=True``, or under gevent a client."""
    shutil.copy(Path(__file__).with_name("applications.py"), tmp_path)
    log = tmp_path / "log"
    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(contextlib.closing(Ports()))
        address = ports.take()
        environment = os.environ | {"STORE_MEMBER": ports.take(), "STORE_SERVER": name}
        environment |= dict.fromkeys(("STORE_HOME", "HOME", "XDG_RUNTIME_DIR"), str(tmp_path))
        environment["STORE_MODE"] = mode
        stack.callback(stop_member, tmp_path / "a")
        if "gevent" in name and mode != "process":
            _, environment["STORE_CLIENT"] = stack.enter_context(served(tmp_path))
        options = {"cwd": tmp_path, "env": environment}
        if name == "celery":
            (tmp_path / "broker").mkdir()
            send = "from applications import count; [count.delay() for _ in range(12)]"
            run_process([sys.executable, "-c", send], check=True, timeout=PATIENCE, **options)
        arguments = SERVERS[name].format(address=address, port=address.split(":")[1]).split()
        stack.callback(lambda: print(log.read_text()))
        with Process([sys.executable, *arguments], log, is_group=True, **options) as server:
            if name == "celery":
                results = run_tasks(tmp_path)
            else:
                results = load(name, mode, server, address, log)
            server.terminate()
            server.wait(PATIENCE)
    counts = [each["count"] for each in results]
    assert len(set(counts)) == len(counts)
    assert len({each["pid"] for each in results}) > 1
    assert "Traceback" not in log.read_text()


def run_tasks(home):
    results = home / "results"
    until(lambda: results.exists() and results.read_text().count("\n") == 12)
    return [json.loads(line) for line in results.read_text().splitlines()]


def load(name, mode, server, address, log):
    """Send requests before and after a reload and a kill; return the responses."""
    results = []

    def request(_=None):
        with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as client:
            try:
                client.request("GET", "/")
                response = client.getresponse()
                body = response.read()
            except ConnectionError, http.client.IncompleteRead:  # starting or reloading
                assert server.poll() is None
                return None
        assert response.status == 200, body
        results.append(result := json.loads(body))
        return result["pid"]

    def burst():
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda _: until(request), range(20)))

    burst()
    if mode == "process" or name in ("gunicorn", "uvicorn"):  # elsewhere the parent has the member
        os.kill(member_pid(log.parent / "a"), signal.SIGKILL)
        burst()
    old = {each["pid"] for each in results}
    if name == "django":
        until(lambda: (log.parent / "applications.py").touch() or "reloading" in log.read_text())
    else:
        server.send_signal(signal.SIGHUP)
    until(lambda: request() not in {None, *old})
    burst()
    return results

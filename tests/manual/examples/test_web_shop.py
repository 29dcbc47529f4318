"""``examples/web_shop.py`` on three hosts with four gunicorn workers each."""

import contextlib
import functools
import http.client
import itertools
import json
import os
import re
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.harness import waiting
from tests.harness.members import member_pid, stop_member
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process, at_home
from tests.support.patience import BUSY, PATIENCE

HERE = Path(__file__).parent
WORKERS = 4


until = functools.partial(waiting.until, seconds=2 * PATIENCE, pause=0.05)


class Host:
    def __init__(self, name, address, members, home, workers):
        self.name, self.address, self.home, self.workers = name, address, home, workers
        self.log = home / f"{name}.log"
        self.orders = []
        self.environment = at_home(home)
        self.directory = home / "var" / name
        self.environment |= {
            "CLUSTERCONSENSUS_NAME": name,
            "CLUSTERCONSENSUS_MEMBERS": members,
            "CLUSTERCONSENSUS_DIRECTORY": str(self.directory),
            "REPORT_SECONDS": "0.5",
        }

    def start(self):
        command = [sys.executable, "-m", "gunicorn", "-w", str(self.workers), "-b", self.address]
        command += ["--pythonpath", f"{HERE},{ROOT / 'examples'}", "--timeout", "0"]
        command += ["--max-requests", "30", "--max-requests-jitter", "30", "observed_shop:app"]
        self.server = Process(command, self.log, is_group=True, cwd=self.home, env=self.environment)

    def kill(self):
        self.server.end()
        stop_member(self.directory)

    def kill_worker(self, pids):
        """Kill the first of the processes that is still a worker of this host."""
        for pid in map(int, pids):
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(pid) == self.server.pid:
                    os.kill(pid, signal.SIGKILL)
                    return True
        return False

    def logged(self, pattern):
        return re.findall(pattern, self.log.read_text())

    def ready(self):
        return self.logged(r"worker (\d+) is ready")

    def request(self, method, path):
        """Return the status and body, or None if the host or the cluster is unavailable."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=PATIENCE)) as web:
            try:
                web.request(method, path)
                response = web.getresponse()
                body = response.read()
            except OSError, http.client.HTTPException:
                return None
        assert response.status in (200, 201, 429, 503), body
        return None if response.status == 503 else (response.status, json.loads(body))

    def insist(self, method, path):
        return until(lambda: self.request(method, path))

    def place_orders(self, stop):
        for count in itertools.count():
            if stop.wait(0.05):
                return
            customer = f"{self.name}{count}"
            if response := self.request("POST", f"/orders/{customer}"):
                self.orders.append((str(response[1]["number"]), customer))


@contextlib.contextmanager
def shop(home, names, workers):
    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(Ports())
        members = ",".join(f"{name}={ports.take()}" for name in names)
        hosts = [Host(name, ports.take(), members, home, workers) for name in names]
        for host in hosts:
            host.start()
            stack.callback(lambda host=host: print(host.log.read_text()[-4000:]))
            stack.callback(host.kill)
        until(lambda: all(len(host.ready()) >= workers for host in hosts))
        yield hosts


def logged(hosts, pattern):
    return [found for host in hosts for found in host.logged(pattern)]


def ticks(hosts):
    return sorted(logged(hosts, r"report for (\S+) with token (\d+)"))


def progress(*hosts):
    """Wait until each host has acknowledged more orders, and more ticks have run."""
    counts, reports = {host: len(host.orders) for host in hosts}, len(ticks(hosts))
    until(lambda: all(len(host.orders) >= count + 10 for host, count in counts.items()))
    until(lambda: len(ticks(hosts)) >= reports + 2)


def check_rate_limit(hosts):
    def shows_limit(host):
        return host.insist("GET", "/settings")[1]["values"] == {"orders-per-minute": 2}

    def is_limited():
        """Repeat with a new customer if a worker was recycled or had not seen the limit yet."""
        path = f"/orders/eager{next(customers)}"
        responses = [host.request("POST", path) for host in (hosts * 4)[:4]]
        return [each and each[0] for each in responses] == [201, 201, 429, 429]

    customers = itertools.count()
    hosts[0].insist("PUT", "/settings/orders-per-minute/2")
    until(lambda: all(map(shows_limit, hosts)))
    until(is_limited)


@pytest.mark.slow
def test_shop_serves_and_exits_cleanly(tmp_path):
    with shop(tmp_path, "a", 1) as [host]:
        check_rate_limit([host])
        until(lambda: ticks([host]) and host.logged("confirmed order 1"))
        host.server.terminate()
        assert host.server.wait(PATIENCE) == 0
        assert not host.logged("Traceback")


@pytest.mark.slow
@pytest.mark.timeout(600 * BUSY)
def test_shop_survives_reloads_recycling_and_kills(tmp_path):
    stop = threading.Event()
    with ThreadPoolExecutor(3) as pool, shop(tmp_path, "abc", WORKERS) as hosts:
        a, b, c = hosts
        customers = [pool.submit(host.place_orders, stop) for host in hosts]
        try:
            progress(a, b, c)
            started = {host: len(host.ready()) for host in hosts}
            for host in hosts:
                host.server.send_signal(signal.SIGHUP)
            until(lambda: all(len(host.ready()) >= started[host] + WORKERS for host in hosts))
            progress(a, b, c)
            for host in hosts:
                os.kill(member_pid(host.directory), signal.SIGKILL)
                progress(a, b, c)
                until(lambda host=host: host.kill_worker(host.ready()))
            until(lambda: all(host.logged("Autorestarting worker") for host in hosts))
            a.kill()
            progress(b, c)
            b.kill()  # no majority until the next line
            a.start()
            progress(a, c)
            b.start()
            progress(a, b, c)
        finally:
            stop.set()
        for customer in customers:
            customer.result()
        check_rate_limit(hosts)
        acknowledged = {order for host in hosts for order in host.orders}
        for host in hosts:
            stored = host.insist("GET", "/orders")[1]
            assert acknowledged <= stored.items()
        numbers = {number for number, _ in acknowledged}
        until(lambda: numbers <= set(logged(hosts, r"confirmed order (\d+)")))
    for earlier, later in itertools.pairwise(ticks(hosts)):
        assert earlier[0] < later[0], "a tick was claimed twice"
        assert int(earlier[1]) < int(later[1])
    held = logged(hosts, r"held from (\d+) to (\d+) with token (\d+)")
    holds = sorted(tuple(map(int, each)) for each in held)
    assert len(holds) >= len(acknowledged)
    for (_, ended, token), (began, _, next_token) in itertools.pairwise(holds):
        assert ended < began, "the lock had two holders"
        assert token < next_token
    assert not logged(hosts, "Exception in (?:thread|worker)")
    print(f"{len(acknowledged)} orders, {len(ticks(hosts))} ticks, {len(holds)} holds")

"""Sends orders to the web servers as a load balancer would, and receives the jobs' reports."""

import contextlib
import http.client
import json
import socketserver
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.system.deployments.commands import SECONDS, wait
from tests.system.deployments.ledger import Ledger
from tests.system.deployments.machine import OWN_ADDRESS

PAUSE_SECONDS = 0.25
"""Between two orders to one server."""

WORKERS = 2
"""The gunicorn workers of each web server in the shipped files."""


def post(address, path):
    """Return a web server's response. Any failure is an ``OSError``."""
    with contextlib.closing(http.client.HTTPConnection(address, 8000, timeout=60)) as connection:
        try:
            connection.request("POST", path)
            response = connection.getresponse()
            body = response.read()
        except http.client.HTTPException as error:
            raise OSError(repr(error)) from None
    if response.status != 200:
        raise OSError(f"status {response.status}")
    return json.loads(body)


class Load:
    """One sender for each web server, given their addresses by name."""

    def __init__(self, addresses, *, has_jobs=True):
        self.addresses = addresses
        self.ledger = ledger = Ledger(has_jobs=has_jobs)
        self.sent = 0
        self._served = Counter()
        self._senders = {}
        self._lock = threading.Lock()

        class Report(socketserver.StreamRequestHandler):
            def handle(self):
                if (line := self.rfile.readline()).endswith(b"\n"):
                    ledger.reports.append(tuple(line.decode().split()))

        server = socketserver.ThreadingTCPServer((OWN_ADDRESS, 9000), Report)
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def start(self, *names):
        """Send orders to servers, as soon as they accept connections."""
        for name in names or self.addresses:
            if name not in self._senders:
                wait(
                    lambda name=name: post(self.addresses[name], "/counts/0/0") == [],
                    f"{name} is up",
                )
                stopping = threading.Event()
                thread = threading.Thread(target=self._send, args=(name, stopping), daemon=True)
                self._senders[name] = thread, stopping
                thread.start()

    def stop(self, *names):
        """Send no more orders to servers, and wait for the last ones."""
        senders = [self._senders.pop(name) for name in names or list(self._senders)]
        for _, stopping in senders:
            stopping.set()
        for thread, _ in senders:
            thread.join(SECONDS)

    def wait_for_orders(self, *names):
        """Wait until each of the servers has received and served a further order."""
        goals = {name: self._served[name] + 2 for name in names or self.addresses}
        wait(lambda: all(self._served[n] >= goal for n, goal in goals.items()), "orders succeed")

    def wait_for_workers(self, name):
        """Wait until each worker process of a server has used the store successfully."""
        pids = set()

        def have_all_responded():
            with ThreadPoolExecutor() as pool:  # one worker might accept all sequential requests
                responses = pool.map(lambda _: post(self.addresses[name], "/worker"), range(8))
                pids.update(each["pid"] for each in responses)
            return len(pids) >= WORKERS

        wait(have_all_responded, f"all workers of {name} use the store")

    def _send(self, name, stopping):
        while not stopping.wait(PAUSE_SECONDS):
            with self._lock:
                number, self.sent = self.sent, self.sent + 1
            try:
                (self.ledger.acknowledged[number],) = post(
                    self.addresses[name], f"/orders/{number}"
                )
                self._served[name] += 1
            except OSError as error:
                self.ledger.errors.append(f"order {number} at {name}: {error}")

    def counts(self):
        """Return the counters of all orders."""
        address = next(iter(self.addresses.values()))
        ranges = [(first, min(first + 500, self.sent)) for first in range(0, self.sent, 500)]
        return [count for first, end in ranges for count in post(address, f"/counts/{first}/{end}")]

    def is_idle(self):
        """Return whether all queues are empty."""
        return not any(any(post(address, "/unfinished")) for address in self.addresses.values())

"""Three processes call a slow and failing service through an outbox. ``-s`` prints the repeats."""

import contextlib
import functools
import json
import random
import signal
import sys
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from clusterconsensus import ConsensusError
from clusterconsensus.sync import Client
from tests.harness import waiting
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process, read_text
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle import outbox_member
from tests.system.cluster_lifecycle.outbox_member import CONCURRENCY, Shop

ORDERS_PER_STEP = 120

until = functools.partial(waiting.until, seconds=PATIENCE, pause=0.02)


class Service(ThreadingHTTPServer):
    """Takes up to 0.2 s for a charge, and refuses a fifth of the first requests for a key."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Request)
        self.rng = random.Random(1)
        self.seen = set()
        self.withheld = None
        """A key that is refused for now, so that work remains however late a fault comes."""
        self.charges = []
        """The member and the key of each successful request."""

    def handle_error(self, request, address):
        """Ignore the connections of killed members."""


class Request(BaseHTTPRequestHandler):
    def do_POST(self):
        _, member, key, cents = self.path.split("/")
        service = self.server
        is_refused = key == service.withheld or (key not in service.seen and int(cents) % 5 == 0)
        service.seen.add(key)
        time.sleep(service.rng.uniform(0.02, 0.2))
        if not is_refused:
            service.charges.append((member, key))
        self.send_response(503 if is_refused else 200)
        self.end_headers()
        self.wfile.write(cents.encode())

    def log_message(self, *arguments):
        pass


class Members:
    def __init__(self, stack, folder, service):
        ports = stack.enter_context(Ports())
        self.folder = folder
        self.processes = {}
        self._stack = stack
        self._service = f"127.0.0.1:{service.server_port}"
        self._peers = json.dumps({name: ports.take() for name in "abc"})
        self._admins = {name: ports.take() for name in "abc"}

    def start(self, name, version=2):
        arguments = [self.folder, name, version, self._peers, self._admins[name], self._service]
        command = [sys.executable, "-m", outbox_member.__name__, *map(str, arguments)]
        process = Process(command, self.folder / f"{name}.log", cwd=ROOT)
        self.processes[name] = self._stack.enter_context(process)

    def stop(self, name):
        self.processes[name].terminate()
        assert self.processes[name].wait(PATIENCE) == 0

    def client(self, name):
        return Client(self._admins[name], "shop", timeout=PATIENCE)

    def recorded(self, name):
        with self.client(name) as client:
            return until(lambda: [client.read(Shop.recorded)], ignoring=(ConsensusError,))[0]


@pytest.mark.slow
def test_every_item_is_performed_and_recorded_once_through_faults_and_a_deploy(tmp_path):
    ordered = []
    repeats = {}

    def order():
        numbers = list(range(len(ordered), len(ordered) + ORDERS_PER_STEP))
        with members.client("a") as client:
            client.call(Shop.order, numbers)
        ordered.extend(numbers)

    def finish(step):
        """Wait until all members have all results, and count the repeats of this step."""
        for name in "abc":
            until(lambda name=name: len(members.recorded(name)) >= len(ordered))
        repeats[step] = len(service.charges) - len(ordered) - sum(repeats.values())

    @contextlib.contextmanager
    def during_work(step):
        """Yield the busy master. The block causes a fault, and ends it once another has worked."""
        before = len(service.charges)
        service.withheld = f"order-{len(ordered) + ORDERS_PER_STEP - 1}"
        order()
        until(lambda: len(service.charges) >= before + 2 * CONCURRENCY)
        yield service.charges[-1][0]
        service.withheld = None
        finish(step)

    def wait_for_successor(master):
        before = len(service.charges)
        service.withheld = None
        until(lambda: any(member != master for member, _ in service.charges[before:]))

    with contextlib.ExitStack() as stack:
        service = stack.enter_context(Service())
        threading.Thread(target=service.serve_forever).start()
        stack.callback(service.shutdown)
        members = Members(stack, tmp_path, service)
        for name in "abc":
            members.start(name, version=1)
        members.recorded("a")
        order()
        for name in "abc":
            assert not service.seen
            members.stop(name)
            members.start(name)
            members.recorded(name)
            if name == "a":  # the first updated member leads while the others lack the method
                with members.client("a") as client:
                    client.transfer_master("a")
        finish("deploy")

        for number in (1, 2):
            with during_work(f"kill {number}") as master:
                members.processes[master].end()
                wait_for_successor(master)
                members.start(master)
            with during_work(f"freeze {number}") as master:
                members.processes[master].send_signal(signal.SIGSTOP)
                wait_for_successor(master)
                members.processes[master].send_signal(signal.SIGCONT)
        with during_work("partition") as master:
            (tmp_path / f"{master}.isolated").touch()
            wait_for_successor(master)
            (tmp_path / f"{master}.isolated").unlink()
        with during_work("clean stop") as master:
            members.stop(master)
            members.start(master)

        expected = Counter((f"order-{number}", number) for number in ordered)
        for name in "abc":
            assert Counter(members.recorded(name)) == expected
            assert "diverged" not in read_text(tmp_path / f"{name}.log")
    assert {key for _, key in service.charges} == {key for key, _ in expected}
    print(f"{len(ordered)} items; repeats: {repeats}")
    assert repeats["deploy"] == repeats["clean stop"] == 0
    assert 0 < max(repeats.values()) <= 2 * CONCURRENCY  # a fault may cause a second election

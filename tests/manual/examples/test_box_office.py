"""``examples/box_office.py`` with three members and gunicorn's workers, while the master dies."""

import contextlib
import functools
import itertools
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus import sync
from tests.harness import waiting
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process, at_home
from tests.manual.examples.programs import Client
from tests.support.patience import PATIENCE

EXAMPLES = ROOT / "examples"
HOLD_SECONDS = 3

until = functools.partial(waiting.until, seconds=PATIENCE, pause=0.05)


def is_serving(web):
    with contextlib.suppress(OSError):
        return web("GET", "/seats")[0] == 200
    return False


def buy_seats(web, customer, sold, done):
    """Compete for every seat, and record each ticket that the server has confirmed."""
    for seat in itertools.takewhile(lambda _: not done.is_set(), range(1, 10_000)):
        status, held = web("POST", f"/seats/{seat}/{customer}")
        assert status in (201, 409, 503)
        if status == 201 and web("POST", f"/tickets/{seat}/{held['id']}")[0] == 201:
            sold.append((str(seat), customer))


@pytest.mark.slow
def test_no_ticket_is_lost_or_sold_twice_when_the_master_is_killed(tmp_path):
    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(Ports())
        addresses, address = ",".join(ports.take() for _ in "abc"), ports.take()
        variables = at_home(tmp_path) | {"ADDRESSES": addresses, "HOLD_SECONDS": str(HOLD_SECONDS)}

        def start(name, *arguments):
            command, log = [sys.executable, *map(str, arguments)], tmp_path / f"{name}.log"
            return stack.enter_context(Process(command, log, is_group=True, env=variables))

        members = {name: start(name, EXAMPLES / "box_office.py", name) for name in "abc"}
        options = ["-w", 3, "-b", address, "--pythonpath", EXAMPLES, "--timeout", 0]
        start("web", "-m", "gunicorn", *options, "box_office:app")
        web, sold, done = Client(int(address.rpartition(":")[2])), [], threading.Event()
        until(lambda: is_serving(web))
        operator = stack.enter_context(sync.Client(addresses, "box-office", timeout=PATIENCE))
        with ThreadPoolExecutor() as pool:
            try:
                buyers = [pool.submit(buy_seats, web, name, sold, done) for name in "xyz"]
                until(lambda: len(sold) >= 10)
                assert web("POST", "/seats/0/never-pays")[0] == 201
                master = until(lambda: operator.status()["master"])
                members.pop(master["id"]).end()
                before = len(sold)
                until(lambda: len(sold) >= before + 10)
            finally:
                done.set()
        for buyer in buyers:
            buyer.result()
        assert len(dict(sold)) == len(sold)
        until(lambda: (found := web("GET", "/seats"))[0] == 200 and "0" not in found[1])
        assert set(sold) <= web("GET", "/seats")[1].items()
        for member in members.values():
            member.send_signal(signal.SIGTERM)
            assert member.wait(PATIENCE) == 0

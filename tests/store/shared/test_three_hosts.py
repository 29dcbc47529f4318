"""Three hosts with four gunicorn workers each and TLS, through recycles, reloads and a kill."""

import contextlib
import os
import signal
import sys
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme

from clusterconsensus import Tls
from clusterconsensus.sync import Client, StoreClient
from tests.participant.helpers import Ports
from tests.store.shared.helpers import has_process, member_pid, stop_member
from tests.store.shared.servers import get, running
from tests.support.patience import BUSY, PATIENCE
from tests.support.searches import how_many
from tests.sync.helpers import until

RECYCLES = how_many(0, 24, "RECYCLES")

pytestmark = pytest.mark.slow

SHOP = """
import logging, os
from clusterconsensus import Settings, Tls
from clusterconsensus.sync import Store

logging.basicConfig()
tls = Tls(certificate="../{name}.pem", key="../{name}.pem", authority="../ca.pem")
store = Store(
    {name!r}, members={members!r}, directory=os.path.abspath("data"), tls=tls,
    shared="process", admin={admin!r}, settings=Settings(submit_timeout_seconds={patience}),
)

def app(environ, respond):
    respond("200 OK", [])
    if environ["PATH_INFO"] == "/ready":
        return [b"ready"]
    with store.lock("count", ttl={patience}):
        count = int(store.get("count") or 0) + 1
        store.put("count", str(count))
    return [b"%d %d" % (count, os.getpid())]
"""


def certificates(home):
    """Write a certificate for each member; return that of a client."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(home / "ca.pem")
    roles = {name: [f"{name}.member"] for name in "abc"}
    for name, held in (roles | {"client": ["read.client", "submit.client"]}).items():
        issued = authority.issue_cert(*(f"{each}.clusterconsensus.internal" for each in held))
        issued.private_key_and_cert_chain_pem.write_to_path(home / f"{name}.pem")
    return Tls(certificate=home / "client.pem", key=home / "client.pem", authority=home / "ca.pem")


@pytest.mark.timeout(900)
def test_deploys_and_a_killed_member_fail_no_request_and_lose_no_lock(tmp_path):
    responses, durations, is_done = [], [], threading.Event()
    workers = defaultdict(set)

    def load(address):
        while not is_done.is_set():
            began = time.monotonic()
            body = get(address)
            durations.append(time.monotonic() - began)
            responses.append(body)
            if body:
                workers[address].add(body.split()[-1])

    def serve_with_new_workers(count, address=None):
        def pids():
            if address:
                return workers[address].copy()
            return {body.split()[-1] for body in tuple(responses) if body}

        known = pids()
        for step in range(1, count + 1):
            until(lambda step=step: len(pids() - known) >= step)

    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(contextlib.closing(Ports()))
        members, admins, fronts = ({name: ports.take() for name in "abc"} for _ in range(3))
        directories = {name: tmp_path / name / "data" for name in "abc"}
        tls, servers = certificates(tmp_path), []
        for name in "abc":
            (tmp_path / name).mkdir()
            stack.callback(stop_member, directories[name])
            shop = SHOP.format(name=name, members=members, admin=admins[name], patience=PATIENCE)
            command = [sys.executable, "-m", "gunicorn", "-w4", "-b", fronts[name], "shop:app"]
            command += ["--max-requests=10", "--max-requests-jitter=10", "--timeout=600"]
            servers.append(stack.enter_context(running(command, tmp_path / name, shop=shop)))
        for address in fronts.values():
            until(lambda address=address: get(address, "/ready"))
        remote = {"tls": tls, "timeout": PATIENCE}
        with (
            StoreClient(list(admins.values()), **remote) as client,
            # Under load, the members stop while their workers start, and nobody can renew a lock.
            client.lock("held", ttl=20 * BUSY) as held,
            ThreadPoolExecutor(3) as pool,
        ):
            loads = pool.map(load, fronts.values())
            try:
                serve_with_new_workers(12 + RECYCLES)
                # In turn, because a member stops if its new workers take very long to start.
                for server, address in zip(servers, fronts.values(), strict=True):
                    server.send_signal(signal.SIGHUP)
                    serve_with_new_workers(5, address)  # more than the old ones
                with Client(list(admins.values()), "store", **remote) as observer:
                    observer.ping_master()
                    master = (observer.status()["master"] or {"id": "a"})["id"]
                # Only a worker reports the death, and a host can recycle all of them at once.
                known = len(workers[fronts[master]])
                until(lambda: len(workers[fronts[master]]) > known)
                killed = member_pid(directories[master])
                os.kill(killed, signal.SIGKILL)
                until(lambda: member_pid(directories[master]) not in (None, killed))
                serve_with_new_workers(4)
            finally:
                is_done.set()
            list(loads)
            assert held.held
        for server in servers:
            server.terminate()
        for server in servers:
            assert server.wait(PATIENCE) == 0
        until(lambda: not any(map(has_process, directories.values())))
    print(f"{len(responses)} requests, of which the longest took {max(durations):.1f} s")
    assert None not in responses
    assert sorted(int(body.split()[0]) for body in responses) == list(range(1, len(responses) + 1))
    logs = {name: (tmp_path / name / "log").read_text() for name in "abc"}
    assert f"the member's process {killed} has died" in logs[master]
    assert not any("Traceback" in log for log in logs.values())

"""Three members, two workers and two beats are killed and frozen under load, in both layouts.

One worker has the pool ``prefork``, and the other ``gevent``. Both get control commands throughout.
"""

import contextlib
import itertools
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
from celery import chord
from celery.exceptions import BackendError
from kombu.exceptions import OperationalError

from clusterconsensus import sync
from tests.celery_adapter.broker_site import BACKEND, Site
from tests.harness.members import member_pid, stop_member
from tests.harness.ports import Ports
from tests.support.searches import IS_FULL, how_many

LEASE_SECONDS, TICK_SECONDS = 4, 0.5
MAX_BACKLOG = 30
SETTINGS = BACKEND | {
    "task_acks_late": True,
    "beat_scheduler": "tests.celery_adapter.broker_app:NotingScheduler",
    "beat_schedule": {"tick": {"task": "tick", "schedule": TICK_SECONDS}},
}


class ClientsOfServe(Site):
    """Workers and beats are clients of three ``serve`` members, and know them only from the URL."""

    def use_host(self, name):
        """Let the next process prefer this member."""
        others = dict(self.served.clients)
        first = others.pop(name)
        url = f"clusterconsensus://{first}?address={','.join(others.values())}"
        self.environment.pop("CLUSTERCONSENSUS_ADDRESS", None)
        self.environment |= {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": url}

    @contextlib.contextmanager
    def killed_member(self, name):
        self.served.kill(name)
        yield
        self.served.start(name)


class SharedMembers(Site):
    """Workers and beats share their host's member. Only the test's sender is a client."""

    def start_members(self, names, options):
        ports = self.enter_context(Ports())
        members = ",".join(f"{name}={ports.take()}" for name in names)
        self._addresses = [ports.take() for _ in names]
        self._variables = {}
        for name, address in zip(names, self._addresses, strict=True):
            self._variables[name] = {
                "CLUSTERCONSENSUS_NAME": name,
                "CLUSTERCONSENSUS_MEMBERS": members,
                "CLUSTERCONSENSUS_DIRECTORY": str(self.home / name),
                "CLUSTERCONSENSUS_CLIENT": address,
            }
            self.callback(stop_member, self.home / name)
            with patch.dict(os.environ, self._variables[name]):
                self.enter_context(sync.Store.from_env())  # like an idle web process
        return os.environ | {"CLUSTERCONSENSUS_ADDRESS": ",".join(self._addresses)}

    def use_host(self, name):
        """Let the next process share this member."""
        self.environment.pop("CLUSTERCONSENSUS_ADDRESS", None)
        self.environment |= self._variables[name]

    def master(self):
        with sync.Client(self._addresses, "store") as client:
            return (client.status()["master"] or {}).get("id")

    @contextlib.contextmanager
    def killed_member(self, name):
        killed = member_pid(self.home / name)
        os.kill(killed, signal.SIGKILL)
        yield
        self.until(lambda: member_pid(self.home / name) not in (None, killed))


LAYOUTS = [ClientsOfServe, SharedMembers] if IS_FULL else [ClientsOfServe]
HOSTS = {"worker": "ab", "beat": "bc"}


def send_load(site, expected, stop):
    """Send tasks and chords, and list the notes of those that the store has acknowledged."""
    for number in range(9000):
        if stop.wait(0.1):
            return
        # On a busy machine the workers are slower than this loop, and would never catch up.
        if len(set(expected).difference(site.notes())) > MAX_BACKLOG:
            continue
        with contextlib.suppress(OperationalError, BackendError):
            site.send("note", f"task{number}", countdown=number % 2)
            expected.append(f"task{number}")
            parts = [site.app.signature("nap", [0.05]) for _ in range(3)]
            chord(parts, site.app.signature("count", [f"chord{number}"]), app=site.app).delay()
            expected.append(f"chord{number}-3")


def send_commands(site, answers, stop):
    """Send commands with and without a reply, and collect the replies."""
    for number in range(3000):
        if stop.wait(0.2):
            return
        with contextlib.suppress(OperationalError):
            site.app.control.revoke(f"unknown{number}")
            answers.extend(site.app.control.broadcast("active", reply=True, limit=2, timeout=1))


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(900)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_no_task_is_lost_every_chord_ends_and_no_tick_is_sent_twice(tmp_path, layout):
    chance = random.Random(int(os.environ.get("CELERY_FAULT_SEED", 1)))
    faults = [*itertools.product(["member", "worker", "beat"], ["kill", "freeze"])] * how_many(1, 2)
    chance.shuffle(faults)
    with (
        layout(tmp_path, "abc", LEASE_SECONDS, **SETTINGS) as site,
        ThreadPoolExecutor(2) as thread,
    ):
        began, expected, stop = time.monotonic(), [], threading.Event()
        hosts = {kind: itertools.cycle(names) for kind, names in HOSTS.items()}

        pools, answers = itertools.cycle(["prefork", "gevent"]), []

        def start(kind):
            site.use_host(next(hosts[kind]))
            return site.worker(pool=next(pools)) if kind == "worker" else site.start("beat")

        running = {kind: [start(kind), start(kind)] for kind in HOSTS}

        def ticks():
            return [note for note in site.notes() if note.startswith("tick-")]

        def wait_for_progress(seconds):
            sent, ticked = len(expected), len(ticks())
            site.until(lambda: expected[sent:] and len(ticks()) > ticked + seconds / TICK_SECONDS)
            site.wait_for(expected[sent])

        def disturb_master(action):
            name = site.until(site.master)
            if action == "kill":
                with site.killed_member(name):
                    wait_for_progress(1)
            else:
                pid = member_pid(tmp_path / name)
                os.kill(pid, signal.SIGSTOP)
                wait_for_progress(1)
                os.kill(pid, signal.SIGCONT)

        load = thread.submit(send_load, site, expected, stop)
        commands = thread.submit(send_commands, site, answers, stop)
        try:
            for kind, action in faults:
                wait_for_progress(0)
                if kind == "member":
                    disturb_master(action)
                elif action == "kill":
                    running[kind].pop(0).end()
                    running[kind].append(start(kind))
                else:
                    os.killpg(running[kind][0].pid, signal.SIGSTOP)
                    wait_for_progress(LEASE_SECONDS + 1)
                    os.killpg(running[kind][0].pid, signal.SIGCONT)
            wait_for_progress(1)
        finally:
            stop.set()
        load.result()
        commands.result()
        site.wait_for(*expected)
        assert answers
        site.until(lambda: len(site.app.control.ping(limit=2, timeout=5)) == 2)
        sent = ticks()
        print(f"{len(expected)} tasks and chords, and {len(sent)} ticks")
        assert len(set(sent)) == len(sent) <= (time.monotonic() - began) / TICK_SECONDS
        assert [each.poll() for kind in running for each in running[kind]] == [None] * 4

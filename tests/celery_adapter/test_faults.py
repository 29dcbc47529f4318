"""Three members, two workers and two beats are killed and frozen under load."""

import contextlib
import itertools
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord
from celery.exceptions import BackendError
from kombu.exceptions import OperationalError

from tests.celery_adapter.broker_site import BACKEND, Site
from tests.searches import how_many

LEASE_SECONDS, TICK_SECONDS = 4, 0.5
SETTINGS = BACKEND | {
    "task_acks_late": True,
    "beat_scheduler": "tests.celery_adapter.broker_app:NotingScheduler",
    "beat_schedule": {"tick": {"task": "tick", "schedule": TICK_SECONDS}},
}


def send_load(site, expected, stop):
    """Send tasks and chords, and list the notes of those that the store has acknowledged."""
    for number in range(3000):
        if stop.wait(0.1):
            return
        with contextlib.suppress(OperationalError, BackendError):
            site.send("note", f"task{number}", countdown=number % 2)
            expected.append(f"task{number}")
            parts = [site.app.signature("nap", [0.05]) for _ in range(3)]
            chord(parts, site.app.signature("count", [f"chord{number}"]), app=site.app).delay()
            expected.append(f"chord{number}-3")


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(900)
def test_no_task_is_lost_every_chord_ends_and_no_tick_is_sent_twice(tmp_path):
    chance = random.Random(int(os.environ.get("CELERY_FAULT_SEED", 1)))
    faults = [*itertools.product(["member", "worker", "beat"], ["kill", "freeze"])] * how_many(1, 2)
    chance.shuffle(faults)
    with Site(tmp_path, "abc", LEASE_SECONDS, **SETTINGS) as site, ThreadPoolExecutor(1) as thread:
        began, expected, stop = time.monotonic(), [], threading.Event()
        start = {"worker": lambda: site.worker(pool="prefork"), "beat": lambda: site.start("beat")}
        running = {kind: [start[kind](), start[kind]()] for kind in start}

        def ticks():
            return [note for note in site.notes() if note.startswith("tick-")]

        def wait_for_progress(seconds):
            sent, ticked = len(expected), len(ticks())
            site.until(lambda: expected[sent:] and len(ticks()) > ticked + seconds / TICK_SECONDS)
            site.wait_for(expected[sent])

        def disturb_master(action):
            name = site.until(site.master)
            if action == "kill":
                site.served.kill(name)
                wait_for_progress(1)
                site.served.start(name)
            else:
                site.served.processes[name].send_signal(signal.SIGSTOP)
                wait_for_progress(1)
                site.served.processes[name].send_signal(signal.SIGCONT)

        load = thread.submit(send_load, site, expected, stop)
        try:
            for kind, action in faults:
                wait_for_progress(0)
                if kind == "member":
                    disturb_master(action)
                elif action == "kill":
                    running[kind].pop(0).end()
                    running[kind].append(start[kind]())
                else:
                    os.killpg(running[kind][0].pid, signal.SIGSTOP)
                    wait_for_progress(LEASE_SECONDS + 1)
                    os.killpg(running[kind][0].pid, signal.SIGCONT)
            wait_for_progress(1)
        finally:
            stop.set()
        load.result()
        site.wait_for(*expected)
        sent = ticks()
        print(f"{len(expected)} tasks and chords, and {len(sent)} ticks")
        assert len(set(sent)) == len(sent) <= (time.monotonic() - began) / TICK_SECONDS
        assert [each.poll() for kind in running for each in running[kind]] == [None] * 4

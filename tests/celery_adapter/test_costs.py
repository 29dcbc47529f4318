"""The costs of Celery for the store and its workers: log entries, keys, threads and memory."""

import json
import re
import sys
import time
from pathlib import Path

import pytest
from celery import chord

from tests.celery_adapter.broker_site import BACKEND, Site
from tests.harness.web import fetch
from tests.support.searches import how_many

pytestmark = pytest.mark.slow

ENTRIES = "server_proposals_applied_total"


def test_three_idle_workers_write_one_entry_a_second_and_a_lone_task_five(tmp_path):
    with Site(tmp_path, **BACKEND) as site:
        for pool in ("prefork", "threads", "solo"):
            site.worker(pool=pool, concurrency=1)

        def run_alone():
            site.send("note", "a").get(timeout=60)
            site.wait_until_empty()
            site.until(lambda: site.store.range(".consumers/").count == 3)

        for _ in range(6):  # opens the sessions of all processes
            run_alone()
        before, began = site.metric(ENTRIES), time.monotonic()
        time.sleep(how_many(11, 30))  # the period that is measured, with a renewal of each lease
        idle = (site.metric(ENTRIES) - before) / (time.monotonic() - began)
        before = site.metric(ENTRIES)
        for _ in range(50):
            run_alone()
        lone = (site.metric(ENTRIES) - before) / 50
        print(f"{idle:.2f} entries a second, and {lone:.2f} a task")
        assert idle <= 1
        assert lone <= 5


def usage(process):
    status = Path(f"/proc/{process.pid}/status").read_text()
    return [int(re.search(rf"{name}:\s+(\d+)", status)[1]) for name in ("Threads", "VmRSS")]


@pytest.mark.search
@pytest.mark.timeout(1200)
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_store_returns_to_its_size_and_the_worker_stays_flat(tmp_path):
    rounds, delayed = how_many(3, 200), how_many(100, 10_000)
    with Site(tmp_path, lease_seconds=8, result_expires=8, task_acks_late=True, **BACKEND) as site:
        worker, signature = site.worker("-E", pool="prefork"), site.app.signature

        def size():
            return [site.metric(f"store_{name}") for name in ("keys", "leases", "size_bytes")]

        def run_round(number):
            for _ in range(100):
                site.send("count", "", "task")
            parts = [signature("note", ["part"]) for _ in range(3)]
            chord(parts, signature("count", [f"chord{number}"]), app=site.app).delay()
            site.wait_for(f"chord{number}-3")

        site.until(lambda: site.store.range(".consumers/").count)
        empty = size()

        site.environment["FLOWER_UNAUTHENTICATED_API"] = "true"
        host, port = site.served.ports.take().split(":")
        flower = site.start("flower", f"--address={host}", f"--port={port}")

        def shown(path):
            return json.loads(fetch(f"http://{host}:{port}/api/{path}") or "{}")

        site.until(lambda: shown("workers?refresh=1").get("w0@test", {}).get("stats"))
        site.until(lambda: site.store.range("celery/bindings/celeryev/").count)
        run_round("first")
        site.until(lambda: len(shown("tasks?state=SUCCESS")) == 104)
        for page in ("", "tasks", "worker/w0@test"):
            assert fetch(f"http://{host}:{port}/{page}")
        flower.end()
        assert "Traceback" not in site.log()

        threads, kilobytes = usage(worker)
        for _ in range(delayed):
            site.send("note", "never", countdown=7 * 86_400)
        for number in range(rounds):
            run_round(number)
        print(f"threads and kB: from {threads, kilobytes} to {usage(worker)}")
        assert usage(worker)[0] <= threads
        assert usage(worker)[1] < kilobytes + 10_000
        assert site.app.control.purge() == delayed
        site.until(lambda: size() == empty)

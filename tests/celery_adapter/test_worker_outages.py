"""Real workers resume after an outage that meets their replies and their log handlers."""

import contextlib
import signal
import time

import pytest
from kombu.exceptions import OperationalError

from tests.celery_adapter.broker_site import BACKEND, Site
from tests.support.patience import PATIENCE

HELD_LEASE_SECONDS = 30
"""After a longer outage, a running task may start again."""


@contextlib.contextmanager
def outage(site, action):
    member = site.served.processes["a"]
    member.send_signal(signal.SIGSTOP) if action == "freeze" else site.served.kill("a")
    (site.home / "outage").touch()
    yield
    member.send_signal(signal.SIGCONT) if action == "freeze" else site.served.start("a")


def answering_workers(site, count):
    with contextlib.suppress(OperationalError):
        return len(site.app.control.ping(limit=count, timeout=5))
    return 0


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("seconds", "action"),
    [
        (5, "freeze"),
        pytest.param(25, "freeze", marks=pytest.mark.search),
        pytest.param(60, "kill", marks=pytest.mark.search),
    ],
)
def test_each_worker_answers_and_runs_a_task_after_an_outage(tmp_path, seconds, action):
    pools = ["prefork", "gevent", "threads"]
    with Site(tmp_path, task_acks_late=True, **BACKEND) as site:
        for pool in pools:
            site.worker("-Q", pool, pool=pool, concurrency=3)
            site.send("hold", f"held-{pool}", queue=pool)
        site.wait_for(*(f"held-{pool}" for pool in pools))
        site.until(lambda: len(site.store.range("celery/bindings/celery.pidbox/").kvs) == 3)
        site.app.control.broadcast("reply_in_outage", reply=True, timeout=0.01)
        site.wait_for(*(f"asked-w{number}@test" for number in range(len(pools))))
        with outage(site, action):
            time.sleep(seconds)  # the length of the outage is the test's input
        site.until(lambda: answering_workers(site, len(pools)) == len(pools))
        (tmp_path / "go").touch()
        for pool in pools:
            assert site.send("note", pool, queue=pool).get(2 * PATIENCE) == pool
        assert "Control command error" not in site.log()
        if seconds < HELD_LEASE_SECONDS:
            assert [site.notes().count(f"held-{pool}") for pool in pools] == [1] * len(pools)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(600)
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_worker_whose_log_handler_sends_tasks_resumes_after_an_outage(tmp_path, pool):
    with Site(tmp_path, sends_alerts=True) as site:
        site.worker(pool=pool)
        site.send("warn_in_outage")
        site.wait_for("waits-to-warn")
        with outage(site, "kill"):
            time.sleep(18)  # longer than the store's timeout, after which its loop logs
        site.send("note", "resumed", retry_policy={"max_retries": 100})
        site.wait_for("warned", "resumed")

        def alerts():
            return b"".join(kv.value for kv in site.store.range("queue/celery:alerts/").kvs)

        site.until(lambda: b'"shop"' in alerts() and b'"clusterconsensus.' in alerts())


@pytest.mark.slow
def test_busy_worker_lists_its_large_tasks(tmp_path):
    with Site(tmp_path) as site:
        site.worker("--prefetch-multiplier", 21, concurrency=1)
        site.send("hold", "held")
        for _ in range(20):
            site.send("note", "x" * 100_000)
        inspect = site.app.control.inspect(timeout=PATIENCE, limit=1)
        site.until(lambda: len(inspect.reserved()["w0@test"]) == 20)
        site.until(lambda: not site.store.range("celery/replies/").kvs)

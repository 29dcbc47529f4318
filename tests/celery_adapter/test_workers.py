"""Real workers on the broker: pools, revocations, kills and outages."""

import re
import shutil
import signal

import pytest
from kombu import Queue
from kombu.exceptions import OperationalError

from clusterconsensus.store import QuotaExceededError
from tests.celery_adapter.broker_site import BACKEND, Site
from tests.harness.forks import Fork
from tests.harness.web import fetch

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_pool_runs_each_task_once_and_stops_cleanly(tmp_path, pool):
    with Site(tmp_path, result_backend="rpc://") as site:
        worker = site.worker("--max-tasks-per-child=5", "-E", pool=pool)
        texts = [f"n{number}" for number in range(20)]
        results = [site.send("note", text) for text in texts]
        site.send("stubborn")
        assert [result.get(timeout=60) for result in results] == texts
        site.app.backend.result_consumer.stop()
        assert site.app.control.ping(limit=1, timeout=60) == [{"w0@test": {"ok": "pong"}}]
        site.wait_until_empty()
        assert sorted(site.notes()) == [*sorted(texts), "stubborn"]
        worker.terminate()
        assert worker.wait(60) == 0
        assert not re.search("ERROR|CRITICAL|No hostname", site.log())


def test_task_that_kills_its_process_does_not_stop_its_queue(tmp_path):
    with Site(tmp_path, task_acks_late=True, task_reject_on_worker_lost=True) as site:
        site.send("crash")
        for text in "abc":
            site.send("note", text)
        site.worker("--prefetch-multiplier=1", pool="prefork", concurrency=1)
        site.until(lambda: len(site.notes()) >= 5)
        assert site.notes()[:5] == ["crash", "a", "b", "c", "crash"]


def test_busy_solo_worker_leaves_earlier_and_later_tasks_to_an_idle_one(tmp_path):
    with Site(tmp_path, task_acks_late=True) as site:
        site.send("hold", "long")
        site.send("note", "earlier")
        site.worker(pool="solo")
        site.wait_for("long")
        site.send("note", "later")
        site.worker(pool="solo")
        site.wait_for("earlier", "later")


def test_tasks_that_finish_during_a_restart_by_sighup_are_acknowledged(tmp_path):
    with Site(tmp_path, task_acks_late=True) as site:
        worker = site.worker(concurrency=8)
        for number in range(8):
            site.send("hold", number)
        site.until(lambda: len(site.notes()) == 8)
        worker.send_signal(signal.SIGHUP)
        site.until(lambda: "Restarting celery worker" in site.log())
        (tmp_path / "go").touch()
        site.wait_until_empty()
        assert len(site.notes()) == 16


def test_tasks_that_were_revoked_without_a_worker_or_a_backend_do_not_run(tmp_path):
    with Site(tmp_path) as site:
        site.send("note", "no", task_id="delayed", countdown=0.5).revoke()
        site.store.delete_range("celery/revoked/")  # as after three hours
        site.send("note", "no", task_id="waiting").revoke()
        site.send("note", "yes", countdown=0.5)
        site.worker()
        site.wait_for("yes", "revoked-delayed", "revoked-waiting")
        assert "no" not in site.notes()


def test_long_task_runs_once_while_its_worker_lives_and_again_after_its_kill(tmp_path):
    with Site(tmp_path, lease_seconds=4, task_acks_late=True) as site:
        first = site.worker("--max-tasks-per-child=1", pool="prefork")
        site.send("hold", "long")
        site.send("note", "forks")
        site.wait_for("long", "forks")
        site.worker()
        site.send("note", "two-leases-later", countdown=8)
        site.wait_for("two-leases-later")
        assert site.notes().count("long") == 1
        first.end()
        site.until(lambda: site.notes().count("long") == 2)


def test_worker_outlasts_an_outage_and_exits_if_its_store_is_created_again(tmp_path):
    with Site(tmp_path, lease_seconds=3, task_acks_late=True, **BACKEND) as site:
        worker = site.worker("-E", pool="prefork")
        result = site.send("hold", "a", link=site.app.signature("note", ["link"], immutable=True))
        site.wait_for("a")
        site.served.kill("a")
        (tmp_path / "go").touch()
        site.until(lambda: "a request is waiting for the store" in site.log())
        site.served.start("a")
        assert result.get(timeout=60) == "a"
        site.wait_until_empty()
        assert site.notes() == ["a", "ended-a", "link"]
        site.until(lambda: site.app.control.ping(limit=1))

        site.served.kill("a")
        shutil.rmtree(site.served.directories["a"])
        site.served.start("a")
        assert worker.wait(120) == 1
        assert "created again" in site.log()


def test_worker_that_starts_in_an_outage_begins_after_its_retries_are_used_up(tmp_path):
    with Site(tmp_path, broker_connection_max_retries=1) as site:
        site.send("note", "a")
        site.served.kill("a")
        site.start("worker", "--concurrency=1")
        site.until(lambda: "Trying to reconnect" in site.log())
        site.served.start("a")
        site.wait_for("a")
        site.until(lambda: site.app.control.ping(limit=1))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_sends_and_leaves_the_claims_of_its_parent(tmp_path):
    with Site(tmp_path) as site, site.app.connection_for_read() as connection:
        site.send("parent")
        queue = Queue("celery")(connection)
        message = queue.get()

        def child():
            connection.close()
            site.send("child")

        with Fork(child):
            assert site.until(queue.get).headers["task"] == "child"
        message.ack()
        assert site.store.queue("celery:celery").size() == 1


def test_time_limit_is_enforced_during_an_outage(tmp_path):
    with Site(tmp_path) as site:
        site.worker("-E", pool="prefork")
        site.send("hold", "a", time_limit=3)
        site.wait_for("a")
        site.served.kill("a")
        site.until(lambda: "Hard time limit" in site.log())
        assert "waiting for the store" not in site.log()  # no request has timed out yet


def test_operators_see_a_full_queue_and_a_new_worker_drains_it_past_bad_messages(tmp_path):
    with Site(tmp_path, options={"a": {"quota": "1MiB"}}) as site:
        with site.app.producer_or_acquire() as producer:
            for body in ["5", "{", "[]"]:
                options = {"content_type": "application/json", "content_encoding": "utf-8"}
                producer.publish(body, "celery", headers={"task": "note"}, **options)
            producer.publish({"task": []}, "celery")  # protocol 1
        for size in (100_000, 5000, 1):
            with pytest.raises(OperationalError, match="quota"):
                [site.send("count", "x" * size, "size") for _ in range(100)]
        for size in (5000, 0):  # senders have left a part of the quota for results
            with pytest.raises(QuotaExceededError):
                [site.store.put(f"{size}/{number}", "x" * size) for number in range(100)]
        size = site.store.queue("celery:celery").size()

        assert "celery:celery" in site.served.command("store", "queues").stdout
        assert b"celery:celery" in fetch(f"http://{site.served.clients['a']}/store/queues")
        site.until(lambda: 'queue="celery:celery"' in site.served.metrics()[0])
        assert site.metric("store_queue_ready_entries") == size

        site.worker()
        site.until(lambda: len(site.notes()) == size - 4)
        site.wait_until_empty()
        site.until(lambda: site.app.control.ping(limit=1))


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_worker_starts_its_own_member_and_exits_if_the_directory_is_removed(tmp_path, pool):
    with Site(tmp_path, members="", **BACKEND) as site:
        worker = site.worker("--max-tasks-per-child=2", pool=pool)
        results = [site.send("note", number) for number in range(6)]
        assert [result.get(timeout=60) for result in results] == [*range(6)]
        assert site.log().count("the broker is a private store for development") == 1
        site.store.close()
        (tmp_path / "data").rename(tmp_path / "lost")
        assert worker.wait(120) == 1
        assert "created again" in site.log()

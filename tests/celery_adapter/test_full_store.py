"""A full store costs the states of tasks, but neither a task nor a worker."""

import pytest
from celery import chord

from clusterconsensus.store import QuotaExceededError
from tests.celery_adapter.broker_site import BACKEND, Site

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    settings = BACKEND | {"task_acks_late": True, "task_track_started": True}
    with Site(tmp_path, options={"a": {"quota": "1MiB"}}, **settings) as site:
        yield site


def fill(store):
    for size in (100_000, 5000, 0):
        with pytest.raises(QuotaExceededError):
            [store.put(f"filler/{size}/{number}", "x" * size) for number in range(100)]


@pytest.mark.parametrize("expires", [None, 0.001])
def test_worker_passes_a_task_whose_state_it_cannot_store(site, expires):
    site.send("note", "a", expires=expires)
    fill(site.store)
    worker = site.worker()
    site.until(lambda: not site.store.queue("celery:celery").size() or worker.poll())
    assert (worker.poll(), "a" in site.notes()) == (None, expires is None)
    assert "dropped the state" in site.log()


def test_retry_chain_and_chord_wait_for_room(site):
    task = site.app.signature
    site.send("stubborn")
    (task("note", ["ab"]) | task("count", ["chain"])).delay()
    chord([task("note", ["c"])], task("count", ["chord"]), app=site.app).delay()
    fill(site.store)
    site.worker(concurrency=3)
    queue = site.store.queue("celery:celery")
    site.until(lambda: site.log().count("a request is waiting") >= 6 or queue.size() < 3)
    site.store.delete_range("filler/")
    site.wait_until_empty()
    assert sorted(site.notes()) == ["ab", "c", "chain-2", "chord-1", "stubborn"]

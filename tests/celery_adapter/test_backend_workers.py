"""The result backend with real workers and a real member."""

import time

import pytest
from celery import chord, exceptions

from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from tests.celery_adapter.broker_site import Site
from tests.support.patience import PATIENCE
from tests.support.searches import combined, how_many

pytestmark = pytest.mark.slow

SETTINGS = {
    "result_backend": "clusterconsensus://",
    "task_acks_late": True,
    "imports": ["tests.celery_adapter.backend_app"],
}


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_nested_chords_and_oversized_outcomes_end_and_leave_no_keys(tmp_path, pool):
    with Site(tmp_path, worker_max_tasks_per_child=4, **SETTINGS) as site:

        def task(name, *arguments):
            return site.app.signature(name, arguments)

        def collect(*parts):
            return chord(parts, task("echo"), app=site.app)

        site.worker(pool=pool)
        nested = collect(task("echo", 1), collect(task("echo", 2), task("echo", 3)))
        assert nested.delay().get(PATIENCE) == [1, [2, 3]]
        with pytest.raises(TypeError):
            collect(task("echo", 1), task("repeat", "x", "y")).delay().get(PATIENCE)
        with pytest.raises(exceptions.BackendStoreError, match="limit"):
            collect(task("repeat", "x", 2**21)).delay().get(PATIENCE)
        with pytest.raises(exceptions.ChordError, match="limit"):
            collect(task("repeat", "x", 2**20), task("repeat", "y", 2**20)).delay().get(PATIENCE)
        with pytest.raises(exceptions.BackendStoreError, match="limit"):
            site.send("repeat", "x", 2**21).get(PATIENCE)
        with pytest.raises(LookupError, match="omitted"):
            site.send("fail", 2**21).get(PATIENCE)
        assert site.send("spawn", 2000).get(PATIENCE) == 2000
        parts = [task("fail", 1), task("echo", 1).set(task_id="last")]
        chord(parts, task("echo").on_error(task("undo")), app=site.app).delay()
        site.wait_for("undo-SUCCESS")
        site.until(lambda: not site.store.range("celery/chords/", limit=1).kvs)
        site.wait_until_empty()


@pytest.mark.parametrize("rejects", [False, True])
def test_callback_is_sent_although_its_first_sender_is_killed(tmp_path, rejects):
    settings = SETTINGS | {"worker_deduplicate_successful_tasks": rejects}
    with Site(tmp_path, task_reject_on_worker_lost=rejects, **settings) as site:
        site.worker(pool="prefork", concurrency=1)
        parts = [site.app.signature("echo", [number]) for number in range(2)]
        chord(parts, site.app.signature("count", ["end"]), app=site.app).delay()
        site.wait_for("end-2")
        site.wait_until_empty()
        assert (tmp_path / "killed").exists()
        assert site.notes() == ["end-2"]


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_task_that_returns_in_an_outage_succeeds_despite_its_time_limits(tmp_path, pool):
    with Site(tmp_path, **SETTINGS | {"task_acks_late": False}) as site:
        site.worker(pool=pool, concurrency=1)
        result = site.send("hold", "a", soft_time_limit=4, time_limit=5)
        site.wait_for("a")
        site.wait_until_empty()
        site.served.kill("a")
        (tmp_path / "go").touch()
        (tmp_path / "widen-race").touch()
        time.sleep(6)  # the outage must be longer than both limits
        site.served.start("a")
        assert result.get(PATIENCE) == "a"
        assert site.send("note", "next").get(PATIENCE) == "next"
        assert ("Hard time limit" in site.log()) == (pool == "prefork")
        assert site.app.AsyncResult(result.id).successful()


@pytest.mark.search
@pytest.mark.parametrize("pool", combined(["prefork", "threads", "solo", "gevent"], {"threads"}))
def test_deduplicating_worker_sends_the_callback_of_a_killed_one(tmp_path, pool):
    settings = SETTINGS | {"worker_deduplicate_successful_tasks": True}
    with Site(tmp_path, lease_seconds=8, **settings) as site:
        (tmp_path / "kill-worker").touch()
        first = site.worker(pool="threads")
        part = site.app.signature("echo", [1], task_id="part")
        chord([part], site.app.signature("count", ["end"]), app=site.app).delay()
        site.until(lambda: first.poll() is not None)
        assert site.app.AsyncResult("part").successful()
        site.worker(pool=pool, concurrency=1)
        site.wait_for("end-1")


@pytest.mark.parametrize(
    ("broker", "imports"), [("clusterconsensus://", []), ("memory://", ["clusterconsensus.celery"])]
)
def test_quiet_worker_refuses_an_invalid_expiry_at_its_start(tmp_path, broker, imports):
    (tmp_path / "plain.py").write_text(
        "from celery import Celery\n"
        f"app = Celery(broker={broker!r}, backend='clusterconsensus://')\n"
        f"app.conf.update(imports={imports!r}, result_expires='1 day')\n"
    )
    with Site(tmp_path) as site:
        worker = site.start("-A", "plain", "-q", "worker", "-P", "solo")
        site.until(lambda: worker.poll() is not None)
        assert worker.poll() == 1
        assert "result_expires is '1 day'" in site.log()


@pytest.mark.parametrize("members", ["a", ""])
def test_mget_reads_many_of_the_largest_values(tmp_path, members):
    keys = [str(number) for number in range(how_many(12, 130))]
    value = bytes(MAX_VALUE_BYTES)
    with Site(tmp_path, members, **SETTINGS) as site:
        for key in keys:
            site.app.backend.set(key, value)
        assert site.app.backend.mget(keys).count(value) == len(keys)

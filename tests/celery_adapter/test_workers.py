"""Real workers on the broker: pools, revocations, kills and outages."""

import re

import pytest

from tests.celery_adapter.broker_site import Site

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_pool_runs_each_task_once_beside_another_backend_and_stops_cleanly(tmp_path, pool):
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

"""The backends in a cluster that still has a member of version 0.5.0, and after its upgrade."""

import pytest

from tests.django_backends.hosts import LIMIT, SERVICES, three_hosts
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import RELEASES, unpacked

SERVE = "clusterconsensus serve"

PUT_IF = """
from clusterconsensus.django import store_of

store, key = store_of(), {key!r}
revision = store.put_if(key, "first", revision=0, ttl=3600)
assert revision and store.put_if(key, "second", revision=0, ttl=3600) is None
assert store.put_if(key, "third", revision=revision, ttl=3600)
assert store.get(key) == b"third" and store.entry(key).lease
"""
REFUSED_WRITES = """
from django.core.cache import cache
from clusterconsensus.store import UnsupportedOperationError

for name, *arguments in [
    ("set", "k", 1), ("add", "k", 1), ("incr", "k"), ("touch", "k"), ("delete", "k"),
    ("set_many", {"k": 1}), ("delete_many", ["k"]),
]:
    try:
        getattr(cache, name)(*arguments)
    except UnsupportedOperationError as error:
        assert "upgrade all members" in str(error), error
    else:
        raise AssertionError(f"{name} was accepted")
assert cache.get("k", "absent") == "absent"
"""


@pytest.mark.slow
def test_tasks_and_put_if_work_during_an_upgrade_and_the_cache_after_it(tmp_path, tmp_path_factory):
    released = unpacked(RELEASES[5], tmp_path_factory)
    with three_hosts(tmp_path) as (web, new, old):
        server, worker = SERVICES
        # Each process notices the upgrade by itself, and the test can wait for only one.
        web.start(server.replace("0.0.0.0:8000", web.address) + " --workers 1")
        web.start(worker)
        new.start(SERVE)
        old_member = old.start(SERVE, PYTHONPATH=str(released))
        web.wait_until_serving()
        orders = []
        for master in (old, web):
            web.make_master(master.name)
            web.shell(PUT_IF.format(key=master.name) + REFUSED_WRITES)
            orders.append(web.get("/order/21").value)
            assert web.finished(orders[-1])["value"] == 42
        assert web.get("/basket/1").status == 500
        assert "upgrade all members" in web.log()

        old_member.terminate()
        assert old_member.wait(PATIENCE) == 0
        old.start(SERVE)
        until(lambda: web.get("/basket/1").status == 200, "the cache accepts writes", pause=0.1)
        web.make_master(old.name)
        assert web.get("/basket/2", web.get("/basket/1").cookie).value == [1, 2]
        for path in ("/search/ada", "/coupon/spring"):
            assert [web.get(path).status for _ in range(LIMIT + 1)] == [200] * LIMIT + [429]
        web.shell(PUT_IF.format(key="upgraded"))
        orders.append(web.get("/order/21").value)
        assert [web.finished(id)["value"] for id in orders] == [42] * 3

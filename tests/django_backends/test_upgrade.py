"""The backends beside a member of the previous release, and after its upgrade."""

import pytest

from tests.django_backends.hosts import LIMIT, SERVICES, three_hosts
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked

SERVE = "clusterconsensus serve"

PUT_IF = """
from clusterconsensus.django import store_of

store, key = store_of(), {key!r}
revision = store.put_if(key, "first", revision=0, ttl=3600)
assert revision and store.put_if(key, "second", revision=0, ttl=3600) is None
assert store.put_if(key, "third", revision=revision, ttl=3600)
assert store.get(key) == b"third" and store.entry(key).lease
"""


@pytest.mark.slow
def test_tasks_and_sessions_work_during_an_upgrade_and_after_it(tmp_path, tmp_path_factory):
    released = unpacked(PREVIOUS.commit, tmp_path_factory)
    with three_hosts(tmp_path) as (web, new, old):
        server, worker = SERVICES
        web.start(server.replace("0.0.0.0:8000", web.address) + " --workers 1")
        web.start(worker)
        new.start(SERVE)
        old_member = old.start(SERVE, PYTHONPATH=str(released))
        web.wait_until_serving()
        orders = []
        for master in (old, web):
            web.make_master(master.name)
            web.shell(PUT_IF.format(key=master.name))
            orders.append(web.get("/order/21").value)
            assert web.finished(orders[-1])["value"] == 42
        cookie = web.get("/basket/1").cookie

        old_member.terminate()
        assert old_member.wait(PATIENCE) == 0
        old.start(SERVE)
        web.make_master(old.name)
        assert web.get("/basket/2", cookie).value == [1, 2]
        for path in ("/search/ada", "/coupon/spring"):
            assert [web.get(path).status for _ in range(LIMIT + 1)] == [200] * LIMIT + [429]
        web.shell(PUT_IF.format(key="upgraded"))
        orders.append(web.get("/order/21").value)
        assert [web.finished(id)["value"] for id in orders] == [42] * 3

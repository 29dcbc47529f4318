"""The project of django/index.md: on a laptop, and on three hosts of which one is killed."""

import pytest

from tests.django_backends.customers import Customers
from tests.django_backends.hosts import (
    COPY_SESSIONS,
    FILES,
    LAPTOP,
    LIMIT,
    SERVICES,
    SETTINGS,
    Host,
    three_hosts,
)
from tests.harness.members import has_process, stop_member
from tests.harness.ports import Ports
from tests.harness.waiting import until
from tests.support.patience import PATIENCE

CLAIM_TTL = 30
ROUNDS = 20

PROJECT_TESTS = f"""
from django.test import SimpleTestCase
from clusterconsensus.django.testing import run_tasks

class ShopTests(SimpleTestCase):
    def test_first(self):
        self.client.get("/basket/1")
        self.assertEqual(self.client.get("/basket/2").json(), [1, 2])
        for path in ("/search/ada", "/coupon/spring"):
            statuses = [self.client.get(path).status_code for _ in range({LIMIT + 1})]
            self.assertEqual(statuses, [200] * {LIMIT} + [429])
        id = self.client.get("/order/21").json()
        run_tasks()
        self.assertEqual(self.client.get(f"/receipt/{{id}}").json()["value"], 42)

    test_second = test_first
"""

# The keys and values of Django's RedisCache. The session "gone" expires during the copy.
OLD_REDIS = """
import fnmatch, pickle

PREFIX = b":1:django.contrib.sessions.cache"
DATA = {PREFIX + b"adasession": pickle.dumps({"items": [7]}), PREFIX + b"gone": None, b":1:n": b"1"}

class Redis:
    from_url = classmethod(lambda cls, url: cls())
    scan_iter = staticmethod(lambda pattern: fnmatch.filter(DATA, pattern))
    get = staticmethod(DATA.get)
    ttl = staticmethod(lambda key: 3600)
"""


def test_settings_have_at_most_20_lines_and_the_views_do_not_know_the_library():
    assert len(SETTINGS.splitlines()) <= 20
    assert "clusterconsensus" not in FILES["shop/views.py"]


@pytest.mark.slow
def test_project_passes_its_own_tests_without_starting_a_member(tmp_path):
    with Host(tmp_path) as host:
        (tmp_path / "shop/tests.py").write_text(PROJECT_TESTS)
        assert "Ran 2 tests" in host.run("python manage.py test")
        assert not host.data.exists()


@pytest.mark.slow
def test_laptop_keeps_copied_sessions_and_waiting_tasks_through_a_restart(tmp_path):
    _, server, worker = LAPTOP
    with Ports() as ports, Host(tmp_path, ports.take()) as host:
        (tmp_path / "redis.py").write_text(OLD_REDIS)
        host.shell(COPY_SESSIONS)
        first = host.start(server.replace("&", host.address))
        host.wait_until_serving()
        id = host.get("/order/21").value
        first.end()
        stop_member(host.data)
        host.start(server.replace("&", host.address))
        host.start(worker)
        host.wait_until_serving()
        assert host.get("/basket", "sessionid=adasession").value == [7]
        assert host.finished(id)["value"] == 42


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_killed_host_loses_no_session_or_task_and_exceeds_no_limit(tmp_path):
    # On a busy machine, the time limit would end the endless task before the kill does.
    settings = FILES["shop/settings.py"] + 'del TASKS["default"]["OPTIONS"]["TIME_LIMIT"]'
    with three_hosts(tmp_path, FILES | {"shop/settings.py": settings}) as hosts:
        for host in hosts:
            host.start_services()
        for host in hosts:
            host.wait_until_serving()
        endless = hosts[0].get("/order/0").value
        [victim] = until(lambda: [host for host in hosts if endless in host.started_tasks()])
        survivor = next(host for host in hosts if host is not victim)
        customers = Customers(hosts)
        with customers.active():
            customers.wait_for_rounds(ROUNDS)
            survivor.make_master(victim.name)
            assert survivor.run("clusterconsensus master show").startswith(f"{victim.name} (")
            assert survivor.get(f"/receipt/{endless}").value["status"] == "RUNNING"
            victim.kill()
            customers.wait_for_rounds(ROUNDS)

        assert customers.lost_sessions() == []
        assert customers.wrong_limits() == []
        receipt = survivor.finished(endless, CLAIM_TTL + PATIENCE)
        assert receipt == {"status": "SUCCESSFUL", "value": 0, "attempts": 2}
        for id, number in customers.orders.items():
            assert survivor.finished(id)["value"] == 2 * number
        started = {id for host in hosts for id in host.started_tasks()}
        for id in started - customers.orders.keys():  # their requests were not acknowledged
            assert survivor.finished(id)["status"] == "SUCCESSFUL"
        assert not has_process(victim.data)
        assert not any("Traceback" in host.log() for host in hosts)


@pytest.mark.slow
def test_checks_fail_with_a_cache_that_the_hosts_do_not_share(tmp_path):
    backend = "django.core.cache.backends.locmem.LocMemCache"
    local = f"for each in CACHES.values(): each['BACKEND'] = {backend!r}"
    with three_hosts(tmp_path) as hosts:
        for host in hosts:
            (host.home / "shop/settings.py").write_text(FILES["shop/settings.py"] + local)
            host.start(SERVICES[0].replace("0.0.0.0:8000", host.address))
        for host in hosts:
            host.wait_until_serving()
        customers = Customers(hosts)
        with customers.active():
            customers.wait_for_rounds(ROUNDS)
        assert customers.lost_sessions()
        assert {path.split("/")[1] for path in customers.wrong_limits()} == {"search", "coupon"}

"""With the manual's settings, tasks that hang keep no row lock and stop no healthy task."""

import collections
import contextlib
import itertools
import json
import urllib.request
from pathlib import Path

import psycopg
import pytest

from bench.compare.django import postgres
from tests.django_backends.hosts import FILES, SERVICES, Host
from tests.harness.ports import Ports
from tests.harness.processes import is_alive, read_text
from tests.harness.waiting import until
from tests.monitoring.alerts import Alerts
from tests.support.documents import read
from tests.support.patience import PATIENCE

LIMIT, GRACE, ATTEMPTS, THREADS = 4, 2, 2, 10
BOUND = LIMIT + GRACE + 10
HUNG = [*itertools.islice(itertools.cycle(["steps", "sleep", "query"]), 39)]
HUNG.insert(5, "regex")
HEALTHY = range(100, 140)

SETTINGS = """
DATABASES = {{"default": {database}}}
TASKS["default"]["OPTIONS"] |= {{"TIME_LIMIT": {limit}, "MAX_ATTEMPTS": {attempts}, "BACKOFF": 1}}
"""
IDLE_VIEW = """
from django.http import JsonResponse
from django.tasks import default_task_backend
from django.urls import path

def idle(request):
    return JsonResponse(not default_task_backend.busy_queues(), safe=False)

urlpatterns += [path("idle", idle)]
"""
OLDEST_TRANSACTION = """
select coalesce(extract(epoch from max(clock_timestamp() - xact_start)), 0)
from pg_stat_activity where backend_type = 'client backend' and backend_xid is not null
"""
BUSY_SESSIONS = """
select count(*) from pg_stat_activity
where backend_type = 'client backend' and state <> 'idle' and pid <> pg_backend_pid()
"""
ONE_ATTEMPT = """
TASKS["default"]["OPTIONS"] |= {"MAX_ATTEMPTS": 1}
TASKS["default"]["OPTIONS"]["PER_TASK"] = {"shop.tasks.healthy": {"TIME_LIMIT": 3600}}
"""


class Site:
    """One host with a web server, which keeps its member running, and its database."""

    def __init__(self, host, database):
        self.host, self.database = host, database
        self.longest_lock = 0

    def start_workers(self, count, threads):
        command = f"python manage.py clusterconsensus_worker --threads {threads} --grace {GRACE}s"
        return [self.host.start(command) for _ in range(count)]

    def enqueue(self, calls):
        program = f"from shop.tasks import *\nfor each in [{', '.join(calls)}]: print(each.id)"
        return self.host.shell(program).split()

    def value(self, query):
        return self.database.execute(query).fetchone()[0]

    def wait_until_idle(self, seconds):
        """Wait until no task is left, and measure meanwhile how long rows stay locked."""

        def is_idle():
            self.longest_lock = max(self.longest_lock, self.value(OLDEST_TRANSACTION))
            assert self.longest_lock <= BOUND
            return self.host.get("/idle").value

        until(is_idle, "all tasks have finished", seconds=seconds, pause=0.25)

    def alerts(self):
        """Return the shipped alerts that fire if the member's metrics stay as they are."""
        url = f"http://{self.host.environment['CLUSTERCONSENSUS_CLIENT']}/metrics"
        opener, alerts = urllib.request.build_opener(urllib.request.ProxyHandler({})), Alerts()
        with opener.open(url, timeout=PATIENCE) as response:
            metrics = response.read().decode()
        for time in (0.0, 300.0):
            alerts.take(time, [metrics])
        return {name for name, _ in alerts.sent}

    def outcomes(self, ids):
        program = f"""
import json
from django.tasks import default_task_backend
results = map(default_task_backend.get_result, {ids})
print(json.dumps([[r.status, *(e.exception_class.__name__ for e in r.errors)] for r in results]))
"""
        return [" ".join(each) for each in json.loads(self.host.shell(program))]


@contextlib.contextmanager
def running_site(directory, threads, tasks="tasks.py", more_settings="", **options):
    with contextlib.ExitStack() as stack:
        _, settings = postgres.start(directory, stack)
        names = {"dbname": "NAME", "user": "USER", "password": "PASSWORD", "host": "HOST"}
        arguments = {name: settings[key] for name, key in names.items()}
        database = until(
            lambda: psycopg.connect(**arguments, port=settings["PORT"], autocommit=True),
            "PostgreSQL accepts connections",
            ignoring=psycopg.OperationalError,
        )
        stack.enter_context(database)
        database.execute("create table orders as select generate_series(0, 200) id, 0 paid")
        # One lost connection for each thread would exhaust this pool.
        pool = {"min_size": 1, "max_size": threads}
        settings |= {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": pool, **options}}
        own = SETTINGS.format(database=settings, limit=LIMIT, attempts=ATTEMPTS) + more_settings
        files = FILES | {
            "shop/settings.py": FILES["shop/settings.py"] + own,
            "shop/views.py": FILES["shop/views.py"] + IDLE_VIEW,
            "shop/tasks.py": read(Path(__file__).with_name(tasks)),
        }
        ports = stack.enter_context(Ports())
        address = ports.take()
        host = stack.enter_context(Host(directory / "a", address, files, CLIENT=ports.take()))
        host.start(SERVICES[0].replace("0.0.0.0:8000", address))
        host.wait_until_serving()
        yield Site(host, database)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_forty_hanging_tasks_stop_no_healthy_one_and_keep_no_row_lock(tmp_path):
    # A worker that a regular expression blocks cannot cancel the queries of its other tasks.
    check = "-c client_connection_check_interval=1s"
    with running_site(tmp_path, THREADS, options=check) as site:
        pairs = zip(enumerate(HUNG), HEALTHY, strict=True)
        calls = [(f"hang.enqueue{bad}", f"healthy.enqueue({good})") for bad, good in pairs]
        ids = site.enqueue(itertools.chain.from_iterable(calls))
        assert "QueueHasDeadLetters" not in site.alerts()
        workers = site.start_workers(2, THREADS)
        site.wait_until_idle(10 * PATIENCE)
        assert "QueueHasDeadLetters" in site.alerts()
        assert site.host.run("python manage.py clusterconsensus_failed").count("Timeout") == len(
            HUNG
        )
        assert set(site.outcomes(ids[1::2])) == {"SUCCESSFUL"}
        assert set(site.outcomes(ids[::2])) == {"FAILED" + " TimeoutError" * ATTEMPTS}
        until(lambda: not site.value(OLDEST_TRANSACTION), "no row is locked", seconds=BOUND)
        assert site.longest_lock > LIMIT / 2
        assert site.value("select sum(paid) from orders where id < 100") == 0
        assert site.value("select count(*) from orders where paid > 0") == len(HEALTHY)
        assert [each.poll() for each in workers] == [None, None]
        assert "has blocked the worker" in site.host.log()
        assert "hangs after its time limit" in site.host.log()


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_tasks_in_queries_and_short_steps_end_without_a_new_process(tmp_path):
    with running_site(tmp_path, threads=2) as site:
        hung = ["hang.enqueue(1, 'query')", "hang.enqueue(2, 'steps')"]
        ids = site.enqueue([*hung, "healthy.enqueue(1)", "healthy.enqueue(2)"])
        site.start_workers(1, threads=2)
        site.wait_until_idle(2 * PATIENCE)
        failed = "FAILED" + " TimeoutError" * ATTEMPTS
        assert collections.Counter(site.outcomes(ids)) == {failed: 2, "SUCCESSFUL": 2}
        until(lambda: not site.value(OLDEST_TRANSACTION), "no row is locked", seconds=BOUND)
        assert site.value("select sum(paid) from orders") == 2
        assert len({each.partition(":")[2] for each in site.host.started_tasks()}) == 1


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_processes_end_forty_hanging_tasks_with_their_transactions_and_commands(tmp_path):
    check = "-c client_connection_check_interval=1s"
    kinds = itertools.product(
        ["django", "sqlalchemy"], ["steps", "query", "command", "recv", "regex"]
    )
    with running_site(tmp_path, 1, "process_tasks.py", ONE_ATTEMPT, options=check) as site:
        home = site.host.home
        hung = [f"hang.enqueue{number, *kind}" for number, kind in enumerate([*kinds] * 4)]
        ids = site.enqueue(["healthy.enqueue()", *hung])
        worker = site.host.start("python manage.py clusterconsensus_worker --processes 6")
        until(
            lambda: (
                site.host.log().count("exceeded its TIME_LIMIT") >= len(hung)
                and len(site.host.started_tasks()) >= len(hung)
                and not any(is_alive(int(pid)) for pid in read_text(home / "pids").split())
            ),
            "all hanging tasks have ended with their processes",
            seconds=10 * PATIENCE,
            pause=0.5,
        )
        until(lambda: not site.value(BUSY_SESSIONS), "no transaction or query is left", seconds=5)
        assert read_text(home / "healthy").split() == ["began"]
        (home / "release").touch()
        site.wait_until_idle(PATIENCE)
        assert site.outcomes(ids) == ["SUCCESSFUL"] + ["FAILED TimeoutError"] * 40
        assert read_text(home / "healthy").split() == ["began", "finished"]
        assert sorted(map(int, site.host.started_tasks())) == [*range(40)]
        assert site.value("select sum(paid) from orders") == 0
        worker.terminate()
        assert worker.wait(PATIENCE) == 0

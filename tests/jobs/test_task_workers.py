"""Tasks in real worker processes, which are killed, blocked and replaced."""

import sys

import pytest

from clusterconsensus.jobs import Jobs, TaskFailedError
from tests.harness.processes import is_alive
from tests.jobs.processes import Site
from tests.support.patience import PATIENCE
from tests.sync.helpers import served, until

pytestmark = pytest.mark.slow

PROGRAM = r"""
import asyncio, ctypes, os, time
from clusterconsensus import store, sync
from clusterconsensus.jobs import Jobs, current_task

jobs = Jobs({store})

def note():
    with open("tries", "a") as file:
        print(current_task().tries, os.getpid(), file=file)

@jobs.task(time_limit=0.3, stop_at_limit=True, max_tries=2, backoff=0, ttl={ttl})
{kind}def bad(how: str):
    note()
    {awaiting}
    while how == "loop":
        time.sleep(0.01)
    ctypes.PyDLL(None).sleep(1000)

@jobs.task
def export(user: int) -> str:
    note()
    current_task().report(os.getpid())
    while not os.path.exists("release"):
        time.sleep(0.01)
    return f"{{user}}.csv"

if __name__ == "__main__":
    jobs.get_result("0" * 32)
    if not os.fork():
        with open("id", "w") as file:
            print(export.enqueue(7).id, file=file)
        os._exit(0)
    os.wait()
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.jobs, site.address = Jobs(store), address
        yield site


def write(site, ttl, has_async_store=False, is_async=False):
    store = f"{'store' if has_async_store else 'sync'}.StoreClient([{site.address!r}])"
    awaiting = 'await asyncio.sleep(1000 * (how == "loop"))' * is_async
    values = {"store": store, "ttl": ttl, "kind": "async " * is_async, "awaiting": awaiting}
    site.write("shop.py", PROGRAM.format(**values))


def test_task_of_a_forked_script_survives_the_kill_of_its_worker(site):
    write(site, ttl=2)
    assert site.python("-W", "ignore", "shop.py").wait(PATIENCE) == 0
    result, first = site.jobs.get_result(site.lines("id")[0]), site.worker("shop")
    lost = until(lambda: site.jobs.get_result(result.id).progress)
    first.kill()
    until(lambda: not is_alive(lost))
    site.write("release", "")
    site.worker("shop")
    assert (result.wait(PATIENCE), result.name) == ("7.csv", "shop.export")
    assert result.progress not in (None, lost)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc or prctl")
@pytest.mark.parametrize(
    ("how", "has_async_store", "is_async"),
    [("loop", True, True), ("loop", False, True), ("lock", True, False)],
)
def test_each_stopped_try_ends_its_process_and_counts_once(site, how, has_async_store, is_async):
    write(site, 600, has_async_store, is_async)
    task = site.jobs.task(name="shop.bad")(lambda how: None)
    result = task.enqueue(how)
    site.worker("shop", "--processes", "1")
    with pytest.raises(TaskFailedError, match=r"TimeoutError: the task exceeded its time limit"):
        result.wait(2 * PATIENCE)
    tries, pids = zip(*(map(int, line.split()) for line in site.lines("tries")), strict=True)
    assert (tries, len(set(pids))) == ((1, 2), 2)
    until(lambda: not any(map(is_alive, pids)) and not task.queue.size())


@pytest.mark.skipif(sys.platform == "win32", reason="needs --processes")
def test_process_claims_with_its_result_and_logs_each_task(site):
    write(site, 600)
    site.write("release", "")
    store, task = site.jobs.store, site.jobs.task(name="shop.export")(lambda user: None)
    results = task.enqueue_many((user,) for user in range(10))
    site.worker("shop", "--processes", "1")
    until(lambda: site.logged("('shop.export') succeeded in") == 10)
    ends = [store.entry(f"jobs-tasks/results/{each.id}").mod_revision for each in results]
    claims = [
        store.range("queue/jobs-tasks:default/claims/", revision=end).count for end in ends[:-1]
    ]
    assert (sum(claims) >= 5, site.logged(".csv")) == (True, 0)  # a sweep may take a turn

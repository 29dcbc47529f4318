"""A client, a worker for tasks and a Celery worker, for this version and the previous release.

It works until its input ends, and prints a line after each round. Any error ends it.
"""

import itertools
import select
import sys

from celery import Celery
from celery.contrib.testing.worker import start_worker

from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store
from tests.support.patience import PATIENCE

store = Store.from_env(lazy=True)
jobs = Jobs(store)
app = Celery(broker="clusterconsensus://", backend="clusterconsensus://")


@jobs.task(name="count", max_tries=1)
def count_task(number: int) -> int:
    store.counter("tasks").add(timeout=PATIENCE)
    return number


@app.task(name="count")
def count_message(number):
    store.counter("messages").add(timeout=PATIENCE)
    return number


def work(number):
    task = count_task.enqueue(number)
    message = count_message.delay(number)
    with store.lock("rounds"):
        store.put("rounds", str(int(store.get("rounds") or 0) + 1))
    store.put(f"expiring/{number}", "x", ttl=1)
    task.wait(PATIENCE)
    assert task.value == message.get(PATIENCE) == number


if __name__ == "__main__":
    with jobs, start_worker(app, perform_ping_check=False, hostname=sys.argv[1]):
        for number in itertools.count():
            work(number)
            print(number, flush=True)
            if select.select([sys.stdin], [], [], 0.1)[0]:
                break

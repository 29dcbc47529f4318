"""The application of one variant, which ``BENCH_VARIANT`` and ``BENCH_URL`` select."""

import fcntl
import os

VARIANT, URL = os.environ["BENCH_VARIANT"], os.environ["BENCH_URL"]
SEND, WAIT = ("delay", "get") if URL else ("enqueue", "wait")
"""The methods that enqueue a task, and that wait for its value."""

if URL:
    from celery import Celery

    app = Celery(broker=URL, backend=URL)
    app.conf.task_acks_late = True
    task = app.task
else:
    from clusterconsensus.jobs import Jobs
    from clusterconsensus.sync import Store

    jobs = Jobs(Store.from_env(lazy=True))
    task = jobs.task(queue=VARIANT)


@task
def add(first: int, second: int) -> int:
    return first + second


@task
def hold(gate: str) -> None:
    """Append a byte to a file, and wait until the caller unlocks it."""
    with open(gate, "ab", buffering=0) as file:
        file.write(b".")
        fcntl.flock(file, fcntl.LOCK_SH)

"""Enqueues many jobs with one call. Each function returns the seconds, and removes its jobs."""

from time import monotonic

from bench.compare.web.backends import VALUE, RedisBackend, StoreBackend
from bench.support.processes import BenchError

TEXT = VALUE.decode()


def put_many(backend: StoreBackend, count: int) -> float:
    """Time ``Queue.put_many``."""
    queue, began = backend.store.queue("bulk"), monotonic()
    queue.put_many([VALUE] * count)
    seconds = monotonic() - began
    _check_count(queue.size(), count)
    backend.store.delete_range("queue/bulk/")
    return seconds


def enqueue_many(backend: StoreBackend, count: int) -> float:
    """Time a task's ``enqueue_many``."""
    from clusterconsensus.jobs import Jobs

    task, began = Jobs(backend.store).task(length), monotonic()
    task.enqueue_many([(TEXT,)] * count)
    seconds = monotonic() - began
    _check_count(backend.store.queue("jobs-tasks:default").size(), count)
    backend.store.delete_range("queue/jobs-tasks:")
    backend.store.delete_range("jobs-tasks/")
    return seconds


def rq_enqueue_many(backend: RedisBackend, count: int) -> float:
    """Time RQ's ``enqueue_many``."""
    import rq

    queue, began = rq.Queue("bulk", connection=backend.client), monotonic()
    queue.enqueue_many([queue.prepare_data(len, (TEXT,)) for _ in range(count)])
    seconds = monotonic() - began
    _check_count(queue.count, count)
    queue.empty()
    return seconds


def length(text: str) -> int:
    """Serve as the task."""
    return len(text)


def _check_count(found: int, count: int) -> None:
    if found != count:
        raise BenchError(f"{count} jobs were enqueued, but the queue has {found}")

"""The job queues of the comparison. Each consumer runs until it receives ``STOP``."""

import os
import threading
from collections.abc import Callable
from typing import Any, Protocol

from bench.compare.web.backends import RedisBackend, StoreBackend

STOP = b"stop"

Job = Callable[[bytes], None]


class Jobs(Protocol):
    """One queue, as one worker uses it."""

    def put(self, value: bytes) -> None: ...

    def consume(self, job: Job) -> None: ...


class TakenJobs:
    """A queue of the store, consumed with ``take``."""

    def __init__(self, backend: StoreBackend, name: str) -> None:
        self._queue = backend.store.queue(name)

    def put(self, value: bytes) -> None:
        self._queue.put(value)

    def consume(self, job: Job) -> None:
        while True:
            with self._queue.take() as entry:
                if entry.value == STOP:
                    return
                job(entry.value)


class RunJobs:
    """A queue of the store, consumed with ``run``. It ends by closing a store of its own."""

    def __init__(self, backend: StoreBackend, name: str) -> None:
        self._queue = backend.store.queue(name)
        self._store = backend.connect()
        self._store.put("connected", b"")
        self._name = name

    def put(self, value: bytes) -> None:
        self._queue.put(value)

    def consume(self, job: Job) -> None:
        closing = threading.Thread(target=self._store.close)

        def handle(entry: Any) -> None:
            if entry.value != STOP:
                job(entry.value)
            elif closing.ident is None:
                closing.start()
            else:
                self.put(STOP)  # it was meant for another consumer

        self._store.queue(self._name).run(handle)
        closing.join()


class ListJobs:
    """A list in Redis. An entry stays in the consumer's own list until it is done."""

    def __init__(self, backend: RedisBackend, name: str) -> None:
        self._write = backend.write
        self._name = name

    def put(self, value: bytes) -> None:
        self._write("LPUSH", self._name, value)

    def consume(self, job: Job) -> None:
        own = f"{self._name}/{os.getpid()}"
        while (value := self._write("BLMOVE", self._name, own, "RIGHT", "LEFT", 0)) != STOP:
            job(value)
            self._write("LPOP", own)


class RqJobs:
    """An RQ queue, with the worker that does not fork."""

    def __init__(self, backend: RedisBackend, name: str) -> None:
        import rq

        self._queue = rq.Queue(name, connection=backend.client)

    def put(self, value: bytes) -> None:
        self._queue.enqueue(len, value, result_ttl=0)

    def consume(self, job: Job) -> None:
        import rq

        class Worker(rq.SimpleWorker):
            def execute_job(self, entry: Any, queue: Any) -> None:
                super().execute_job(entry, queue)
                if entry.args[0] == STOP:
                    raise rq.exceptions.StopRequested
                job(entry.args[0])

            def subscribe(self) -> None:
                """Take no remote commands: unsubscribing would delay the end of each turn."""

        Worker([self._queue], connection=self._queue.connection).work(logging_level="ERROR")


class HueyJobs:
    """A huey queue. It delivers a job at most once."""

    def __init__(self, backend: RedisBackend, name: str) -> None:
        import huey

        self._huey = huey.RedisHuey(name, url=backend.url, results=False, read_timeout=4)
        self._task = self._huey.task(name="echo")(lambda value: value)

    def put(self, value: bytes) -> None:
        self._task(value)

    def consume(self, job: Job) -> None:
        while (value := self._huey.execute(self._huey.dequeue())) != STOP:
            job(value)


KINDS: dict[str, Callable[[Any, str], Jobs]] = {
    "run": RunJobs,
    "take": TakenJobs,
    "list": ListJobs,
    "rq": RqJobs,
    "huey": HueyJobs,
}

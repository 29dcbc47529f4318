"""The operations of a web application, on the store and on Redis."""

import os
import threading
from collections.abc import Callable
from typing import Any

from bench.support.processes import BenchError

VALUE = b"v" * 100
WINDOW_SECONDS = 600
"""The window of the rate limits, which none of the measurements outlasts."""


class StoreBackend:
    """A blocking store. ``connect`` returns another one at each call."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self.connect = connect
        self.store = connect()

    def prepare(self) -> None:
        self.store.put("greeting", VALUE)

    def get(self) -> bytes | None:
        return self.store.get("greeting")

    def get_local(self) -> bytes | None:
        return self.store.get("greeting", consistency="local")

    def increment(self, user: str) -> int:
        return self.store.counter(f"rate/{user}", ttl=WINDOW_SECONDS).add()

    def lock(self) -> None:
        with self.store.lock("report"):
            pass

    def enqueue(self) -> None:
        self.store.queue("backlog").put(VALUE)

    def start_mirror_and_schedule(self) -> None:
        self._settings = self.store.map("settings", int).mirror()
        self._settings.get("limit")
        _in_background(self.store.schedule("report", cron="0 3 * * *").run, lambda tick: None)

    def start_consumer(self) -> None:
        _in_background(self.store.queue("mails").run, lambda entry: None)


class RedisBackend:
    """A redis-py client. If ``is_durable``, each write waits for the disks of a majority."""

    INCREMENT = f"""
        local sum = redis.call('INCR', KEYS[1])
        if sum == 1 then redis.call('EXPIRE', KEYS[1], {WINDOW_SECONDS}) end
        return sum
    """
    RELEASE = """
        if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end
    """

    def __init__(self, address: str, *, is_durable: bool) -> None:
        import redis

        self.url = f"redis://{address}"
        self.client = redis.Redis.from_url(self.url, socket_timeout=None)
        self._is_durable = is_durable

    def write(self, *command: object) -> Any:
        """Execute a command that changes data."""
        result = self.client.execute_command(*command)
        # A replica may respond to the first WAITAOF before its sync, and would then report again
        # only after a second. Short, repeated waits are therefore the fastest.
        while self._is_durable and 0 in self.client.waitaof(1, 1, timeout=2):
            pass
        return result

    def prepare(self) -> None:
        self.write("SET", "greeting", VALUE)

    def get(self) -> bytes | None:
        return self.client.get("greeting")

    get_local = get  # Redis confirms no read with its replicas

    def increment(self, user: str) -> int:
        return self.write("EVAL", self.INCREMENT, 1, f"rate/{user}")

    def lock(self) -> None:
        token = os.urandom(16)
        if not self.write("SET", "report", token, "NX", "PX", 10_000):
            raise BenchError("the lock was not free")
        if not self.write("EVAL", self.RELEASE, 1, "report", token):
            raise BenchError("the lock was lost")

    def enqueue(self) -> None:
        self.write("LPUSH", "backlog", VALUE)

    def start_mirror_and_schedule(self) -> None:
        """Do nothing: such an application reads its settings on demand, and relies on cron."""

    def start_consumer(self) -> None:
        _in_background(self.client.brpop, "mails")


def _in_background(function: Callable[[Any], object], argument: object) -> None:
    threading.Thread(target=function, args=[argument], daemon=True).start()

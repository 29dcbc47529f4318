"""A client process. Each public method of ``Client`` is a command."""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from time import monotonic
from typing import Any

from bench.compare.remote.backends import BACKENDS
from bench.compare.web.backends import VALUE
from bench.support.processes import BenchError, Command, die_with_parent, serve_blocking

USERS = 100
"""The number of rate limits."""


class Client:
    """The workloads of one process."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        self._operations = {
            "get": lambda: _check_value(backend.get()),
            "get_local": lambda: _check_value(backend.get_local()),
            "put": backend.prepare,
            "increment": lambda: backend.increment(str(random.randrange(USERS))),
            "lock": backend.lock,
        }

    def leads(self, command: Command) -> bool:
        """Return whether the client's first server is the leader."""
        return bool(self._backend.leads())

    def repeat(self, command: Command) -> list[float]:
        """Repeat the operation ``path`` until ``at``, at least once; return the time of each."""
        operation = self._operations[command.path]
        times: list[float] = []
        while (began := monotonic()) < command.at or not times:
            operation()
            times.append(monotonic() - began)
        return times

    def count_calls(self, command: Command) -> int:
        """Like ``repeat``, in ``count`` threads; return the number of calls."""
        with ThreadPoolExecutor(command.count) as pool:
            return sum(map(len, pool.map(self.repeat, [command] * command.count)))

    def count_puts_of_tasks(self, command: Command) -> int:
        """Put from ``count`` async tasks until ``at``, and return the number of puts."""
        return int(self._backend.put_in_tasks(command.count, command.at))


def _check_value(value: bytes | None) -> None:
    if value != VALUE:
        raise BenchError("a read returned the wrong value")


if __name__ == "__main__":
    die_with_parent()
    system, certificates, *addresses = sys.argv[2:]
    client = Client(BACKENDS[system](addresses, certificates))
    serve_blocking(lambda command: getattr(client, command.do)(command))

"""A worker process. Each public method of ``Worker`` is a command.

Times are from ``time.monotonic``, which is the same clock in all processes of a host.
"""

import random
import sys
import threading
from functools import partial
from time import monotonic, sleep

from bench.compare.web import bulk
from bench.compare.web.backends import VALUE, RedisBackend, StoreBackend
from bench.compare.web.jobs import KINDS, STOP
from bench.support.processes import BenchError, Command, die_with_parent, serve_blocking

USERS = 100
"""The number of rate limits."""
VIEW_SECONDS = 0.02
"""How long one web request computes."""


class Worker:
    """The workloads of one process."""

    def __init__(self, backend: StoreBackend | RedisBackend) -> None:
        self._backend = backend

    def started(self, command: Command) -> None:
        """Do nothing; the response shows that the process has started."""

    def prepare(self, command: Command) -> None:
        """Wait until writes are accepted."""
        self._backend.prepare()

    def get(self, command: Command | None = None) -> None:
        _check_value(self._backend.get())

    def _increment(self) -> None:
        self._backend.increment(str(random.randrange(USERS)))

    def repeat(self, command: Command) -> list[float]:
        """Repeat the operation ``path`` for ``seconds``, and return the time of each."""
        operation = {
            "get": self.get,
            "get_local": lambda: _check_value(self._backend.get_local()),
            "increment": self._increment,
            "lock": self._backend.lock,
            "enqueue": self._backend.enqueue,
        }[command.path]
        times: list[float] = []
        end = monotonic() + command.seconds
        while (began := monotonic()) < end or not times:
            operation()
            times.append(monotonic() - began)
        return times

    def count(self, command: Command) -> list[int]:
        """Increment the counter ``path`` until ``at``, and return the sums."""
        sums = []
        while monotonic() < command.at:
            sums.append(self._backend.increment(command.path))
        return sums

    def sample(self, command: Command) -> list[float]:
        """Increment once in every ``seconds`` until ``at``, and return the time of each.

        The moments are random and independent of earlier calls, so slow phases count in full.
        """
        times, slot = [], monotonic()
        while monotonic() < command.at:
            sleep(max(0.0, slot + random.uniform(0, command.seconds) - monotonic()))
            began, slot = monotonic(), slot + command.seconds
            self._increment()
            times.append(monotonic() - began)
        return times

    def compute(self, command: Command) -> None:
        """Render pages for ``count`` percent of the time until ``at``."""
        mean_pause = VIEW_SECONDS * (100 / command.count - 1)
        while monotonic() < command.at:
            if mean_pause:
                sleep(random.uniform(0, 2 * mean_pause))
            end = monotonic() + VIEW_SECONDS
            while monotonic() < end:
                "".join([f"<li>{number}</li>" for number in range(100)])

    def compute_in_thread(self, command: Command) -> None:
        threading.Thread(target=self.compute, args=[command]).start()

    def open_queue(self, command: Command) -> None:
        """Open the queue ``path`` for the following commands. Its name begins with its kind."""
        self._jobs = KINDS[command.path.partition("-")[0]](self._backend, command.path)

    def produce(self, command: Command) -> None:
        """Put ``count`` jobs, and then stop ``outstanding`` consumers."""
        for value in [VALUE] * command.count + [STOP] * command.outstanding:
            self._jobs.put(value)

    def produce_in_bulk(self, command: Command) -> float:
        """Enqueue ``count`` jobs with the function ``path`` of ``bulk``, and return the seconds."""
        return getattr(bulk, command.path)(self._backend, command.count)

    def consume(self, command: Command) -> list[float]:
        """Return the time at which each job ran."""
        times: list[float] = []
        self._jobs.consume(lambda value: times.append(monotonic()))
        return times

    def start_mirror_and_schedule(self, command: Command) -> None:
        self._backend.start_mirror_and_schedule()

    def start_consumer(self, command: Command) -> None:
        self._backend.start_consumer()


def _check_value(value: bytes | None) -> None:
    if value != VALUE:
        raise BenchError("a read returned the wrong value")


def _connect(arguments: list[str]) -> StoreBackend | RedisBackend:
    variant, *place = arguments
    if variant in ("redis", "durable"):
        return RedisBackend(place[0], is_durable=variant == "durable")
    from clusterconsensus import sync  # late, so that the other variants do not pay for it

    if variant == "client":
        return StoreBackend(partial(sync.StoreClient, place))
    name, directory, *addresses = place
    members = dict(zip("abc", addresses, strict=True))
    return StoreBackend(
        partial(sync.Store, name, members=members, directory=directory, shared="process")
    )


if __name__ == "__main__":
    die_with_parent()
    worker = Worker(_connect(sys.argv[2:]))
    serve_blocking(lambda command: getattr(worker, command.do)(command))

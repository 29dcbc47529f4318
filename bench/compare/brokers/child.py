"""The caller of one variant: ``child.py PARENT VARIABLES``, with the variables as JSON."""

import fcntl
import json
import os
import random
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from itertools import pairwise
from statistics import median

from kombu.exceptions import OperationalError

from bench.support.processes import (
    BenchError,
    Command,
    await_start,
    die_with_parent,
    serve_blocking,
)

WAIT_SECONDS = 60
"""Longer than a lease, after which the store delivers a claimed task again."""
PAUSE_SECONDS = 0.02


class Caller:
    """Each public method executes the command of its name, and returns its figures by row."""

    def __init__(self) -> None:
        self._tasks = import_module("bench.compare.brokers.app")

    def backlog(self, command: Command) -> dict[str, float]:
        """Send tasks while the worker's ``outstanding`` slots are busy, and then free them."""
        durations = []
        with self._busy_worker(command.outstanding):
            for number in range(command.count):
                began = time.monotonic()
                self._tasks.without_result.delay(number)
                durations.append(time.monotonic() - began)
        return {"backlog": self._rate(command.count), "delay": median(durations) * 1e3}

    def backlog_results(self, command: Command) -> dict[str, float]:
        """Do the same with tasks that store their results."""
        with self._busy_worker(command.outstanding):
            results = [self._tasks.with_result.delay(number) for number in range(command.count)]
        rate = self._rate(command.count)
        if [each.get(WAIT_SECONDS) for each in results] != list(range(command.count)):
            raise BenchError("a task of the backlog returned a wrong result")
        return {"backlog_results": rate}

    def lone(self, command: Command) -> dict[str, float]:
        """Wait for one task at a time, while the worker is idle."""
        durations = []
        for number in range(command.count):
            time.sleep(PAUSE_SECONDS * random.uniform(1, 2))  # out of step with any timer
            began = time.monotonic()
            if self._tasks.with_result.delay(number).get(WAIT_SECONDS) != number:
                raise BenchError("a lone task returned a wrong result")
            durations.append(time.monotonic() - began)
        return {"lone": median(durations) * 1e3}

    def failover(self, command: Command) -> dict[str, float]:
        """Send ``count`` tasks at a steady pace, while the parent kills the leader."""
        os.truncate(self._tasks.STARTS, 0)
        confirmed = {}
        for number in range(command.count):
            time.sleep(PAUSE_SECONDS)
            with suppress(OperationalError):
                self._tasks.without_result.delay(number)
                confirmed[number] = time.monotonic()

        def missing() -> set[int]:
            return confirmed.keys() - {number for number, _ in self._starts()}

        with suppress(BenchError):
            await_start("all confirmed tasks have run", lambda: not missing(), WAIT_SECONDS)
        starts = self._starts()
        if command.count - 1 not in dict(starts):
            raise BenchError("tasks did not resume after the leader was killed")
        return {
            "failover_delay": _longest_gap_ms(list(confirmed.values())),
            "failover_start": _longest_gap_ms([started for _, started in starts]),
            "failover_raised": command.count - len(confirmed),
            "failover_lost": len(missing()),
        }

    @contextmanager
    def _busy_worker(self, slots: int) -> Iterator[None]:
        path = self._tasks.GATE
        with open(path, "wb") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            for _ in range(slots):
                self._tasks.hold.delay()
            await_start("the worker is busy", lambda: path.stat().st_size == slots, WAIT_SECONDS)
            os.truncate(self._tasks.STARTS, 0)
            yield

    def _starts(self) -> list[tuple[int, float]]:
        rows = map(str.split, self._tasks.STARTS.read_text().splitlines())
        return [(int(number), float(started)) for number, started in rows]

    def _rate(self, count: int) -> float:
        """Wait until each task has started once, and return the starts per second."""
        path = self._tasks.STARTS
        size = count * self._tasks.LINE_BYTES
        await_start("all tasks have run", lambda: path.stat().st_size >= size, WAIT_SECONDS)
        numbers, times = zip(*self._starts(), strict=True)
        if sorted(numbers) != list(range(count)):
            raise BenchError("a task of the backlog did not run exactly once")
        return (count - 1) / (max(times) - min(times))


def _longest_gap_ms(times: list[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(sorted(times))) * 1e3


def main() -> None:
    die_with_parent()
    os.environ.update(json.loads(sys.argv[2]))
    caller = Caller()
    serve_blocking(lambda command: getattr(caller, command.do)(command))


if __name__ == "__main__":
    main()

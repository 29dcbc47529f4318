"""The caller of one variant: ``child.py PARENT VARIABLES``, with the variables as JSON."""

import fcntl
import json
import os
import sys
import time
from importlib import import_module
from statistics import median
from typing import Any

from bench.support.processes import (
    BenchError,
    Command,
    await_start,
    die_with_parent,
    serve_blocking,
)

WAIT_SECONDS = 60


class Caller:
    """Each public method executes the command of its name, and returns its figures by row."""

    def __init__(self) -> None:
        self._app = import_module("bench.compare.tasks.app")

    def _send(self, task: str, *arguments: object) -> Any:
        return getattr(getattr(self._app, task), self._app.SEND)(*arguments)

    def _expect(self, result: Any, expected: int | None) -> None:
        if (value := getattr(result, self._app.WAIT)(timeout=WAIT_SECONDS)) != expected:
            raise BenchError(f"a task returned {value!r} instead of {expected}")

    def lone(self, command: Command) -> dict[str, float]:
        """Wait for one task at a time, while the worker is idle."""
        durations = []
        for number in range(command.count):
            time.sleep(0.02)
            began = time.monotonic()
            self._expect(self._send("add", number, 1), number + 1)
            durations.append(time.monotonic() - began)
        return {"lone": median(durations) * 1e3}

    def backlog(self, command: Command) -> dict[str, float]:
        """Enqueue while the worker's ``outstanding`` slots are busy, and then free them."""
        with open(command.path, "wb") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            holds = [self._send("hold", command.path) for _ in range(command.outstanding)]
            await_start(
                "the worker is busy",
                lambda: os.path.getsize(command.path) == len(holds),
                WAIT_SECONDS,
            )
            began = time.monotonic()
            results = [self._send("add", number, 1) for number in range(command.count)]
            enqueued = time.monotonic()
        for number in reversed(range(command.count - len(holds), command.count)):
            self._expect(results[number], number + 1)
        rate = command.count / (time.monotonic() - enqueued)
        for number, result in enumerate(results):
            self._expect(result, number + 1)
        for result in holds:
            self._expect(result, None)
        return {"enqueue": (enqueued - began) / command.count * 1e3, "backlog": rate}


def main() -> None:
    die_with_parent()
    os.environ.update(json.loads(sys.argv[2]))
    caller = Caller()
    serve_blocking(lambda command: getattr(caller, command.do)(command))


if __name__ == "__main__":
    main()

"""Clients inside a member process, which use a replicated map and log their operations.

A client appends a line to a file before and after each call, with a timestamp from the monotonic
clock that all processes share. Written lines survive ``kill -9`` because the kernel holds them.
``operations`` builds a history from the lines.

This module does not import the simulator, because members import it at each of their many starts.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import msgspec

from clusterconsensus import (
    ConsensusError,
    Machine,
    Outcome,
    OutcomeUnknownError,
    Participant,
    SessionExpiredError,
)

KEYS = ("x", "y", "z")
PATIENCE_SECONDS = 1.0


class Map:
    """A replicated map; ``None`` stands for "nothing there". Values are written once."""

    def __init__(self) -> None:
        self.values: dict[str, str | None] = {}

    def apply(self, change: list[Any]) -> Any:
        """``put`` gives the previous value; ``cas`` swaps if the value is as expected."""
        match change:
            case ["put", key, value]:
                previous = self.values.get(key)
                self.values[key] = value
                return previous
            case ["cas", key, old, new]:
                swapped = self.values.get(key) == old
                if swapped:
                    self.values[key] = new
                return swapped
        raise ValueError(f"a map has no {change!r}")


def submitter(participant: Participant[Any]) -> Callable[..., Awaitable[Any]]:
    """Return the function that submits a change: for a class, as a call of its method ``enter``."""
    state = participant.state
    if isinstance(state, Machine):
        return partial(participant.call, type(state).enter)
    return participant.submit


class Call(msgspec.Struct, tag="call"):
    """The line before a call. ``at`` is in nanoseconds of the machine's monotonic clock."""

    number: int
    at: int
    call: list[Any]


class Return(msgspec.Struct, tag="return"):
    """The line after it. ``number`` is that of its call."""

    number: int
    at: int
    outcome: str
    result: Any = None


class Clients:
    """The clients of one process.

    Arguments:
        participant: Whom they ask; its state has a ``Map`` as ``map``.
        name: Unique for each life of each member; values begin with it.
        path: Where they write down what happens; appended to.
        pause_seconds: Between two calls of one of them, on average.
        reads_locally: Breaks a promise on purpose: what this member happens to have passes for what
            is proven current.
    """

    def __init__(
        self,
        participant: Participant[Any],
        name: str,
        path: str,
        pause_seconds: float,
        *,
        reads_locally: bool = False,
    ) -> None:
        self._participant = participant
        self._send = submitter(participant)
        self._name = name
        self._path = path
        self._pause_seconds = pause_seconds
        self._reads_locally = reads_locally
        self._file = -1
        self._next = 1
        self._seen: dict[str, Any] = dict.fromkeys(KEYS)
        self._tasks: list[asyncio.Task[None]] = []
        self._stop = False

    def start(self, count: int = 2) -> None:
        """Start the given number of clients."""
        self._stop = False
        if self._file < 0:
            self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        rng = Random(self._name)
        self._tasks = [
            asyncio.ensure_future(self._live(Random(rng.random()))) for _ in range(count)
        ]

    async def stop(self) -> None:
        """Let each client finish its current call."""
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def _live(self, rng: Random) -> None:
        while not self._stop:
            await self._call(self._drawn(rng))
            await asyncio.sleep(self._pause_seconds * 2 * rng.random())

    def _drawn(self, rng: Random) -> list[Any]:
        key = rng.choice(KEYS)
        value = f"{self._name}.{self._next}"
        match rng.randrange(4):
            case 0:
                return ["put", key, value]
            case 1:
                return ["cas", key, self._seen[key], value]
            case _:
                return ["get", key]

    async def _call(self, call: list[Any]) -> None:
        number, self._next = self._next, self._next + 1
        self._write(Call(number, time.monotonic_ns(), call))
        result: Any = None
        try:
            result = await (self._read(call) if call[0] == "get" else self._submit(call))
            outcome = "ok"
        except ConsensusError as error:
            reads = call[0] == "get"
            outcome = "not applied" if reads or error.outcome is Outcome.NOT_APPLIED else "unknown"
        self._write(Return(number, time.monotonic_ns(), outcome, result))
        if outcome == "ok" and result is not False:
            self._seen[call[1]] = result if call[0] == "get" else call[-1]

    async def _read(self, call: list[Any]) -> Any:
        consistency = "local" if self._reads_locally else "linearizable"
        return await self._participant.read(
            lambda state: state.map.values.get(call[1]),
            consistency=consistency,  # type: ignore[arg-type]  # one of the two names
            timeout=PATIENCE_SECONDS,
        )

    async def _submit(self, call: list[Any]) -> Any:
        """Submit, and retry once in the same session if the outcome is unknown."""
        try:
            return await self._send(call, timeout=PATIENCE_SECONDS)
        except SessionExpiredError:
            raise
        except OutcomeUnknownError as error:
            if error.request is None:
                raise
            return await self._participant.retry(error, timeout=PATIENCE_SECONDS)

    def _write(self, line: Call | Return) -> None:
        os.write(self._file, msgspec.json.encode(line) + b"\n")

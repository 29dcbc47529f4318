"""The child process of ``atomic``. Its argument is ``plain`` or ``atomic``."""

import asyncio
import contextlib
import heapq
import sys
import time
import timeit
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from bench.engine.atomic.run import ACCOUNTS, CALLERS
from bench.engine.cluster.child import serve
from bench.support.processes import Command, die_with_parent
from bench.support.workload import Load, closed_loop
from clusterconsensus import Context, Machine, Participant, Refusal, Settings, Table, query

IS_ATOMIC = sys.argv[-1] == "atomic"
Accounts = Table if IS_ATOMIC else dict
CONTEXT = Context(sequence=1, index=0, time=0.0, session=1, version=1)


@dataclass
class Account:
    cents: int


class Bank(Machine, atomic_since=1 if IS_ATOMIC else None):
    accounts: Accounts[int, Account] = {}  # noqa: RUF012
    deadlines: list[tuple[float, int]] = []  # noqa: RUF012

    def fill(self) -> None:
        self.accounts = {number: Account(10**9) for number in range(ACCOUNTS)}
        self.deadlines = [(float(number), number) for number in range(ACCOUNTS)]

    def transfer(self, source: int, target: int, is_refused: bool) -> None:
        self.accounts[source].cents -= 1
        self.accounts[target].cents += 1
        if is_refused:
            raise Refusal

    def postpone(self, is_refused: bool) -> None:
        due, number = self.deadlines[0]
        heapq.heapreplace(self.deadlines, (due + ACCOUNTS, number))
        if is_refused:
            raise Refusal

    @query
    def total(self) -> int:
        return sum(self.accounts[number].cents for number in range(1000))


def _cpu_seconds(function: Callable[[], object], count: int) -> float:
    """Return the CPU time of one call, in the best of several runs."""
    return min(timeit.repeat(function, timer=time.process_time, number=count, repeat=7)) / count


def costs() -> dict[str, float]:
    """Return the CPU time of each kind of call."""
    bank = Bank()
    bank.fill()

    def apply(*change: Any) -> None:
        with contextlib.suppress(Refusal):
            bank.apply([*change, {}], CONTEXT)

    return {
        "transfer": _cpu_seconds(partial(apply, "transfer", [5, 70_000, False]), 2000),
        "refused": _cpu_seconds(partial(apply, "transfer", [5, 70_000, True]), 2000),
        "heap": _cpu_seconds(partial(apply, "postpone", [False]), 30),
        "heap_refused": _cpu_seconds(partial(apply, "postpone", [True]), 30),
        "query": _cpu_seconds(bank.total, 100),
    }


async def load(directory: str, seconds: float) -> Load:
    """Let many callers make transfers through one member."""
    async with Participant(
        cluster="bench",
        member="a",
        members={"a": "127.0.0.1:0"},
        state=Bank(),
        directory=directory,
        settings=Settings(snapshot_replay_seconds=1e9, snapshot_on_close=False),
    ) as bank:
        await bank.call(Bank.fill)

        def transfer(number: int) -> Any:
            return bank.call(Bank.transfer, number % ACCOUNTS, number * 7919 % ACCOUNTS, False)

        return await closed_loop(transfer, outstanding=CALLERS, seconds=seconds)


async def handle(command: Command) -> object:
    """Execute a command of the benchmark."""
    return costs() if command.do == "costs" else await load(command.path, command.seconds)


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(serve(handle))

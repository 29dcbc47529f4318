"""The child process of ``large``: one member with a ``Machine`` of orders."""

import asyncio
import enum
import logging
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime

from bench.engine.cluster.child import serve
from bench.large_state.machine.run import MEMBERS, PATIENCE_SECONDS, Pause
from bench.support.processes import BenchError, Command, die_with_parent
from clusterconsensus import ConsensusError, Machine, Participant, Settings, Table

FILL_STEP = 2_000
TICK_SECONDS = 0.005
WRITE_PAUSE_SECONDS = 0.02
SETTINGS = Settings(snapshot_replay_seconds=1e9, snapshot_on_close=False)
"""Snapshots delay writes too, so they are taken only on request."""

fee_cents = 499
"""Changing it in one process makes that member's results differ."""


class Status(enum.Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass
class Line:
    sku: str
    quantity: int
    cents: int


@dataclass
class Order:
    customer: str
    status: Status
    placed: datetime
    lines: list[Line]
    total: int


class Shop(Machine):
    orders: Table[str, Order] = {}  # noqa: RUF012

    def place(self, count: int) -> int:
        """Add orders, and return the total of each."""
        total = 2650 + fee_cents
        for n in range(len(self.orders), len(self.orders) + count):
            lines = [Line(f"sku-{n % 997}", 1, 250), Line(f"sku-{n % 89}", 2, 1200)]
            placed = datetime.fromtimestamp(1_700_000_000 + n, UTC)
            self.orders[f"order-{n}"] = Order(f"user-{n % 5000}", Status.PAID, placed, lines, total)
        return total


class Stopwatch:
    """Repeats an operation until ``stop``, and keeps its longest duration."""

    def __init__(self, operation: Callable[[], Awaitable[object]], pause_seconds: float) -> None:
        self._is_stopping = False
        self._task = asyncio.create_task(self._run(operation, pause_seconds))

    async def _run(self, operation: Callable[[], Awaitable[object]], pause_seconds: float) -> Pause:
        longest = Pause()
        while not self._is_stopping:
            began, cpu_began = time.perf_counter(), time.process_time()
            await operation()
            longest.seconds = max(longest.seconds, time.perf_counter() - began)
            longest.cpu_seconds = max(longest.cpu_seconds, time.process_time() - cpu_began)
            if pause_seconds:
                await asyncio.sleep(pause_seconds)
        return longest

    async def stop(self) -> Pause:
        """Wait for the current operation, and return the longest durations."""
        self._is_stopping = True
        return await self._task


async def longest_block(work: Awaitable[object]) -> Pause:
    """Return the longest time between two ticks of the event loop during some work."""
    ticks = Stopwatch(lambda: asyncio.sleep(TICK_SECONDS), 0.0)
    await asyncio.sleep(0)
    await work
    return await ticks.stop()


class Host:
    """A member controlled by the benchmark."""

    shop: Participant[Shop]
    writes: Stopwatch

    def __init__(self, directory: str, name: str) -> None:
        self._directory = f"{directory}/{name}"
        self._name = name

    async def handle(self, command: Command) -> Pause:
        """Execute a command, and return what it measured, if anything."""
        match command.do:
            case "start":
                await self.start(command.ports)
            case "stop":
                await self.shop.aclose()
            case "lead":
                await self.lead(command.path)
            case "fill":
                for _ in range(command.count // FILL_STEP):
                    await self.place(FILL_STEP)
            case "read":
                await self.read()
            case "snapshot":
                await self.read()
                return await longest_block(self.shop.snapshot())
            case "write":
                self.writes = Stopwatch(lambda: self.place(1), WRITE_PAUSE_SECONDS)
            case "rest":
                return await self.writes.stop()
            case "diverge":
                await self.read()
                return await longest_block(self.diverge())
            case _:
                raise ValueError(command.do)
        return Pause()

    async def start(self, ports: list[int]) -> None:
        self.shop = Participant(
            cluster="shop",
            member=self._name,
            members={name: f"127.0.0.1:{port}" for name, port in zip(MEMBERS, ports, strict=True)},
            state=Shop(),
            directory=self._directory,
            settings=SETTINGS,
        )
        await self.shop.start()

    async def lead(self, name: str) -> None:
        """Make a member the master. A transfer can time out while states are compared."""
        deadline = time.monotonic() + PATIENCE_SECONDS / 2
        while (await self.shop.wait_for_master(PATIENCE_SECONDS)).id != name:
            try:
                await self.shop.transfer_master(name)
            except ConsensusError:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.2)

    async def place(self, count: int) -> None:
        await self.shop.submit(["place", [count], {}], timeout=PATIENCE_SECONDS)

    async def read(self) -> None:
        await self.shop.read(lambda _: None, timeout=PATIENCE_SECONDS)

    async def diverge(self) -> None:
        """Compute another result than the master, and wait for the repair."""
        global fee_cents
        if self.shop.is_master:
            raise BenchError("the member that was to be repaired has become master")
        repairs = self.shop.status().repairs
        fee_cents += 1
        await self.place(1)
        while self.shop.status().repairs == repairs:  # noqa: ASYNC110
            await asyncio.sleep(0.2)


def main() -> None:
    """Run the child. Its arguments are ``PARENT DIRECTORY ID``."""
    die_with_parent()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    asyncio.run(serve(Host(*sys.argv[2:]).handle))


if __name__ == "__main__":
    main()

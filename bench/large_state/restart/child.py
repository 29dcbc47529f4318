"""The child process of ``restart``: a one-member store that reports how long each command takes."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable

from bench.engine.cluster.child import serve
from bench.support.processes import BenchError, Command, die_with_parent
from bench.support.workload import VALUE, closed_loop
from clusterconsensus import Settings
from clusterconsensus.store import Store

COUNTERS = 100
OUTSTANDING = 256
QUOTA_BYTES = 4 * 2**30


class Member:
    """A store controlled by the benchmark."""

    store: Store

    def __init__(self, directory: str, address: str) -> None:
        self._directory = directory
        self._address = address

    async def handle(self, command: Command) -> float:
        """Execute a command, and return its duration in seconds."""
        began = time.perf_counter()
        match command.do:
            case "start":
                await self.start(command.seconds)
            case "fill":
                await repeat(lambda n: self.store.put(f"key/{n}", VALUE), command.count - COUNTERS)
                await self.store.participant.snapshot()
            case "add":
                await repeat(self.add, command.count)
            case "snapshot":
                await self.store.participant.snapshot()
            case _:
                raise ValueError(command.do)
        return time.perf_counter() - began

    async def start(self, replay_seconds: float) -> None:
        """Start the store, and make the first write."""
        self.store = Store(
            "a",
            members={"a": self._address},
            directory=self._directory,
            settings=Settings(snapshot_replay_seconds=replay_seconds) if replay_seconds else None,
            quota_bytes=QUOTA_BYTES,
        )
        await self.store.start()
        await self.store.put("started", "", timeout=120)

    async def add(self, number: int) -> None:
        await self.store.counter(f"rate/{number % COUNTERS}", ttl=3600).add()


async def repeat(operation: Callable[[int], Awaitable[object]], count: int) -> None:
    """Run ``count`` operations, or raise ``BenchError``."""
    if count:
        load = await closed_loop(operation, outstanding=OUTSTANDING, count=count)
        if load.failures:
            raise BenchError(f"{load.failures} failed, the first with {load.first_error}")


def main() -> None:
    """Run the child. Its arguments are ``PARENT DIRECTORY ADDRESS``."""
    die_with_parent()
    asyncio.run(serve(Member(*sys.argv[2:]).handle))


if __name__ == "__main__":
    main()

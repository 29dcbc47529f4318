"""One member of the stage ``disk``. Its arguments are ``PARENT DIRECTORY ID ADDRESS``."""

import asyncio
import re
import sys
import time
from pathlib import Path
from typing import BinaryIO

from bench.engine.cluster.child import serve
from bench.large_state.disk.run import PATIENCE_SECONDS
from bench.support.processes import Command, die_with_parent
from clusterconsensus import Member, Participant
from examples.sqlite_ledger import Ledger

CALL_PAUSE_SECONDS = 0.01


class CountingLedger(Ledger):
    """The example's state, which counts the calls of ``install``."""

    installs = 0

    def install(self, snapshot: BinaryIO) -> None:
        self.installs += 1
        super().install(snapshot)


class Host:
    """A member that the benchmark controls."""

    def __init__(self, directory: str, name: str, address: str) -> None:
        self._ledger = CountingLedger()
        self._member = Participant(
            cluster="ledger", member=Member(name, address), state=self._ledger, directory=directory
        )

    async def handle(self, command: Command) -> float:
        """Execute a command. Return its figure, or else the CPU seconds of all threads."""
        began = time.process_time()
        match command.do:
            case "bootstrap":
                await self._member.start()
                with await asyncio.to_thread(open, command.path, "rb") as file:
                    await self._member.init_master(file)
            case "join":
                await self._member.start()
                await self._member.join(f"127.0.0.1:{command.ports[0]}", timeout=PATIENCE_SECONDS)
                await self._catch_up()
            case "start":
                await self._member.start()
                await self._catch_up()
            case "stop":
                await self._member.aclose()
            case "deposit":
                for _ in range(command.count):
                    await self._deposit()
            case "snapshot":
                return await self._longest_block_in_snapshot()
            case "installs":
                return self._ledger.installs
            case "peak_memory":
                return peak_memory_mib()
            case _:
                raise ValueError(command.do)
        return time.process_time() - began

    async def _catch_up(self) -> None:
        await self._member.read(lambda _: None, timeout=PATIENCE_SECONDS)

    async def _deposit(self) -> None:
        await self._member.submit(["deposit", "bob", 1, "benchmark"], timeout=PATIENCE_SECONDS)

    async def _keep_depositing(self) -> None:
        while True:
            await self._deposit()
            await asyncio.sleep(CALL_PAUSE_SECONDS)

    async def _longest_block_in_snapshot(self) -> float:
        """Return the most CPU seconds that the loop's thread used between two turns of a timer."""
        writer = asyncio.create_task(self._keep_depositing())
        snapshot = asyncio.create_task(self._member.snapshot())
        longest = 0.0
        while not snapshot.done():
            before = time.thread_time()
            await asyncio.sleep(0.002)
            longest = max(longest, time.thread_time() - before)
        writer.cancel()
        await snapshot
        return longest


def peak_memory_mib() -> float:
    """Return the highest resident memory of this process so far (Linux)."""
    [kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(kib) / 1024


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(serve(Host(*sys.argv[2:]).handle))

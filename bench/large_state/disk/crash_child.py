"""The member of the stage ``disk_crash``. Its arguments are ``PARENT DIRECTORY ADDRESS``."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable

from bench.engine.cluster.child import serve
from bench.large_state.disk.run import PATIENCE_SECONDS
from bench.support.figures import proc_field
from bench.support.processes import Command, die_with_parent
from clusterconsensus import Member, Participant, Settings
from examples.sqlite_ledger import Ledger

DEPOSIT = ["deposit", "bob", 1, "benchmark"]
TIMER_SECONDS = 0.001
SESSION_OPENERS = 50
SETTINGS = Settings(scrub_bytes_per_second=2**30)
"""Shortens the verification of the snapshot after a clean stop, for which the loads wait."""


class Host:
    """A member that the benchmark controls."""

    def __init__(self, directory: str, address: str) -> None:
        self._member = Participant(
            cluster="ledger",
            member=Member("a", address),
            state=Ledger(),
            directory=directory,
            settings=SETTINGS,
        )

    async def handle(self, command: Command) -> float | list[float]:
        """Execute a command, and return its figures, or 0."""
        match command.do:
            case "bootstrap":
                await self._member.start()
                with await asyncio.to_thread(open, command.path, "rb") as file:
                    await self._member.init_master(file)
                await self._deposit()
            case "start":
                await self._member.start()
                return await self._balance()
            case "stop":
                await self._member.aclose()
            case "finish_verification":
                driver = self._member.client_access.driver()
                assert driver is not None
                while driver.snapshots.scrubber.is_verifying:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            case "deposit":
                return await self._deposit()
            case "write":
                return await _under_load(self._deposit, command)
            case "alternate":
                return await _under_load(self._deposit_and_read, command)
            case "open_sessions":
                firsts = range(SESSION_OPENERS)
                await asyncio.gather(*(self._open_sessions(each, command.count) for each in firsts))
            case "peak_memory":
                return proc_field(os.getpid(), "status", "VmHWM") / 1024
            case _:
                raise ValueError(command.do)
        return 0

    async def _deposit(self) -> float:
        return float(await self._member.submit(DEPOSIT, timeout=PATIENCE_SECONDS))

    async def _balance(self) -> float:
        cents = await self._member.read(
            lambda ledger: ledger.query(["balance", "bob"]), timeout=PATIENCE_SECONDS
        )
        return float(cents)

    async def _deposit_and_read(self) -> float:
        await self._deposit()
        return await self._balance()

    async def _open_sessions(self, first: int, count: int) -> None:
        """Open this caller's share of ``count`` sessions, and leave one result in each."""
        for number in range(first, count, SESSION_OPENERS):
            session = await self._member.open_session(f"client-{number}", timeout=PATIENCE_SECONDS)
            await self._member.submit_in_session(session, 1, [DEPOSIT], timeout=PATIENCE_SECONDS)


async def _under_load(call: Callable[[], Awaitable[float]], command: Command) -> list[float]:
    """Return the calls per second, and the longest delay of a timer in seconds."""

    async def repeat() -> int:
        count = 0
        while time.monotonic() < began + command.seconds:
            await call()
            count += 1
        return count

    began = time.monotonic()
    counts = asyncio.gather(*(repeat() for _ in range(command.outstanding)))
    longest_seconds = 0.0
    while not counts.done():
        due_at = time.monotonic() + TIMER_SECONDS
        await asyncio.sleep(TIMER_SECONDS)
        longest_seconds = max(longest_seconds, time.monotonic() - due_at)
    return [sum(await counts) / (time.monotonic() - began), longest_seconds]


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(serve(Host(*sys.argv[2:]).handle))

"""The child process of ``growth``: a single member that measures its CPU time per change."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from bench.engine.cluster.child import Store, serve
from bench.engine.growth.run import OUTSTANDING_PER_SESSION
from bench.support.processes import BenchError, Command, die_with_parent
from bench.support.workload import VALUE, closed_loop, key_of
from clusterconsensus import Member, Participant
from clusterconsensus.client import Client
from clusterconsensus.transport.http import HttpTransport

CLIENTS_AT_ONCE = 50


class Lone:
    """A one-member cluster controlled by the benchmark."""

    def __init__(self, directory: str, address: str) -> None:
        self._address = address
        self.participant = Participant(
            cluster="bench",
            member=Member(id="a", address=address),
            state=Store(),
            directory=directory,
            transport=HttpTransport(address),
        )

    async def submit(self, number: int) -> None:
        await self.participant.submit((key_of(number), VALUE))

    async def handle(self, command: Command) -> object:
        """Execute a command. Measurements return the CPU microseconds per change."""
        match command.do:
            case "start":
                await self.participant.start()
                await self.participant.init_master()
                return None
            case "submits outstanding":
                return await spent(self.submit, command.outstanding, command.count)
            case "relayed submits outstanding":
                return await self.relayed(command.outstanding, command.count)
            case "readers that have left":
                await asyncio.gather(*(self.look() for _ in range(command.outstanding)))
                return await spent(self.submit, 1, command.count)
            case "clients connected":
                return await self.clients(command.outstanding, command.count)
        raise ValueError(command.do)

    async def relayed(self, outstanding: int, count: int) -> float:
        """Return the CPU microseconds per change submitted in client sessions."""
        participant = self.participant
        sessions = [
            await participant.open_session(f"{outstanding}-{index}")
            for index in range(outstanding // OUTSTANDING_PER_SESSION)
        ]

        async def submit(number: int) -> None:
            turn, index = divmod(number, len(sessions))
            change = (key_of(number), VALUE)
            await participant.submit_in_session(sessions[index], turn + 1, [change], timeout=60)

        return await spent(submit, outstanding, count)

    async def look(self) -> None:
        """Subscribe to events, and abandon the iterator after the first one."""
        watching = asyncio.create_task(self.submit(0))
        async for _ in self.participant.events(commits=True):
            break
        await watching

    async def clients(self, connected: int, count: int) -> float:
        """Return the CPU microseconds per change with many clients, including their own time."""
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(Client(self._address, "bench"))
                for _ in range(connected)
            ]

            async def submit(number: int) -> None:
                await clients[number % connected].submit((key_of(number), VALUE))

            await spent(submit, CLIENTS_AT_ONCE, connected)
            return await spent(submit, CLIENTS_AT_ONCE, count)


async def spent(operation: Callable[[int], Awaitable[None]], outstanding: int, count: int) -> float:
    """Run ``count`` operations, and return this process's CPU microseconds per operation.

    Raises:
        BenchError: an operation failed.
    """
    begin = time.process_time()
    load = await closed_loop(operation, outstanding=outstanding, count=count)
    if load.failures:
        raise BenchError(f"{load.failures} of {count} failed, the first with {load.first_error}")
    return (time.process_time() - begin) / count * 1e6


async def run() -> None:
    lone = Lone(*sys.argv[2:])
    await serve(lone.handle)
    await lone.participant.aclose()


def main() -> None:
    """Run the child. Its arguments are ``PARENT DIRECTORY ADDRESS``."""
    die_with_parent()
    asyncio.run(run())


if __name__ == "__main__":
    main()

"""The child process of ``many``, which runs one member of every cluster."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable

from bench.engine.cluster.child import Store, serve
from bench.engine.many.run import MasterCounts
from bench.support.processes import Command, die_with_parent
from bench.support.workload import VALUE
from clusterconsensus import Member, Participant, TcpTransport

AT_ONCE = 8
"""The number of clusters that are set up concurrently."""


class Hosting:
    """The participants of one process, controlled by the benchmark."""

    def __init__(self, member: Member, directory: str) -> None:
        self._member = member
        self._directory = directory
        self._transport = TcpTransport(member.address)
        self._participants: list[Participant[Store]] = []

    async def handle(self, command: Command) -> object:
        """Execute a command."""
        participants = self._participants
        match command.do:
            case "start":
                os.makedirs(self._directory)
                for number in range(command.count):
                    participants.append(self._make(f"cluster-{number}"))
                await self._each(participants, Participant.start)
            case "found":
                others = [
                    Member(name, f"127.0.0.1:{port}")
                    for name, port in zip("abc", command.ports, strict=True)
                    if name != self._member.id
                ]

                async def found(participant: Participant[Store]) -> None:
                    await participant.init_master()
                    for other in others:
                        await participant.add_participant(other, timeout=60)

                await self._each(participants[command.count :: len(command.ports)], found)
            case "status":
                return MasterCounts(
                    sum(participant.is_master for participant in participants),
                    sum(participant.has_master for participant in participants),
                )
            case "hand over":
                led = [participant for participant in participants if participant.is_master]
                if command.path != self._member.id:
                    await self._each(led, lambda each: each.transfer_master(command.path))
            case "write each":
                await asyncio.gather(*(each.submit(("key", VALUE)) for each in participants))
                return time.monotonic()
            case _:
                raise ValueError(command.do)
        return None

    def _make(self, cluster: str) -> Participant[Store]:
        return Participant(
            cluster=cluster,
            member=self._member,
            state=Store(),
            directory=f"{self._directory}/{cluster}",
            transport=self._transport,
        )

    async def _each(
        self,
        participants: list[Participant[Store]],
        act: Callable[[Participant[Store]], Awaitable[None]],
    ) -> None:
        """Call ``act`` for each participant, with limited concurrency."""
        slots = asyncio.Semaphore(AT_ONCE)

        async def one(participant: Participant[Store]) -> None:
            async with slots:
                await act(participant)

        await asyncio.gather(*map(one, participants))


def main() -> None:
    """Run the child. Its arguments are ``PARENT DIRECTORY ID ADDRESS``."""
    die_with_parent()
    directory, member_id, address = sys.argv[2:]

    async def run() -> None:
        await serve(Hosting(Member(member_id, address), directory).handle)

    asyncio.run(run())


if __name__ == "__main__":
    main()

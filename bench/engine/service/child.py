"""A member of a replicated class, or a client of it.

Arguments: ``member NAME CLASS DIRECTORY MEMBERS ADMIN_ADDRESS``, or ``client ADMIN_ADDRESS``.
"""

import asyncio
import contextlib
import sys
import time
from collections.abc import AsyncIterator
from typing import Any

from bench.engine.cluster.child import serve as serve_commands
from bench.support.processes import BenchError, Command, die_with_parent
from bench.support.workload import Load, closed_loop
from clusterconsensus import Machine, Participant, Table, query, timer
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client

CLUSTER = "service"


class Seats(Machine):
    sold: int = 0
    owners: Table[int, str] = {}  # noqa: RUF012

    def sell(self) -> int:
        self.sold += 1
        return self.sold

    @query
    def owner(self, seat: int) -> str | None:
        return self.owners.get(seat)


class Alarm(Machine):
    due_at: float | None = None

    def set(self, seconds: float) -> float:
        self.due_at = self.context.time + seconds
        return self.due_at

    def is_due(self, now: float) -> bool:
        return self.due_at is not None and self.due_at <= now

    @timer(when=is_due)
    def ring(self) -> None:
        self.due_at = None


class Commands:
    """The commands of the benchmark, for a member or a client."""

    def __init__(self, target: Participant[Any] | Client) -> None:
        self._target = target
        self._watches: list[asyncio.Future[object]] = []

    async def lead(self, command: Command) -> None:
        """Make this member the master."""
        await self._target.wait_for_master()
        await self._target.transfer_master(self._target.member.id)

    async def calls(self, command: Command) -> Load:
        """Call a method that changes no watched result."""
        return await closed_loop(
            lambda _: self._target.call(Seats.sell),
            outstanding=command.outstanding,
            seconds=command.seconds,
        )

    async def watch(self, command: Command) -> None:
        """Replace this process's watches by ``count`` idle ones."""
        for each in self._watches:
            if each.done():
                raise BenchError(f"an idle watch has ended: {each.exception()!r}")
            each.cancel()
        watches: list[AsyncIterator[object]] = [
            self._target.watch(Seats.owner, seat) for seat in range(command.count)
        ]
        await asyncio.gather(*map(anext, watches))
        self._watches = [asyncio.ensure_future(anext(each)) for each in watches]

    async def waiting(self, command: Command) -> int:
        """Return the number of watches that wait at this member."""
        return self._target.status().watches

    async def lateness(self, command: Command) -> float:
        """Set the alarm, and return how late the master has applied its timer, in seconds."""
        due_at = await self._target.call(Alarm.set, command.seconds)
        while self._target.state.due_at is not None:  # noqa: ASYNC110 (a watch would add its delay)
            await asyncio.sleep(0.001)
        return time.time() - due_at


async def main(role: str, *arguments: str) -> None:
    async with contextlib.AsyncExitStack() as stack:
        if role == "client":
            target = await stack.enter_async_context(Client(arguments[0], CLUSTER))
        else:
            name, kind, directory, members, address = arguments
            target = Participant(
                cluster=CLUSTER,
                member=name,
                members=dict(each.split("=") for each in members.split(",")),
                state=Seats() if kind == "seats" else Alarm(),
                directory=directory,
            )
            await stack.enter_async_context(Admin(target, address=address))
            await stack.enter_async_context(target)
        commands = Commands(target)
        await serve_commands(lambda command: getattr(commands, command.do)(command))


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(main(*sys.argv[2:]))

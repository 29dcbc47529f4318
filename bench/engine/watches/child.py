"""A member of an auction, or a client of it, with mutual TLS.

Arguments: ``member CERTIFICATES NAME DIRECTORY MEMBERS ADDRESS``, or
``client CERTIFICATES ADDRESS``.
"""

import asyncio
import contextlib
import random
import sys
import time
from typing import Any

import msgspec

from bench.engine.cluster.child import serve as serve_commands
from bench.support.processes import Command, die_with_parent
from clusterconsensus import ConsensusError, Machine, Participant, Table, TcpTransport, Tls, query
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client

CLUSTER = "auction"
OPENED_AT_ONCE = 50
SAMPLED_WATCHES = 100
"""Of the watches of one lot, about this many record the times of their results."""


class Auction(Machine):
    prices: Table[int, int] = {}  # noqa: RUF012

    def bid(self, lot: int) -> int:
        self.prices[lot] = self.prices.get(lot, 0) + 1
        return self.prices[lot]

    @query
    def price(self, lot: int) -> int:
        return self.prices.get(lot, 0)


class Bids(msgspec.Struct):
    """The calls of one run. Times are those of ``time.monotonic``."""

    calls: list[tuple[int, int, float, float]] = []
    """For each successful call: the lot, its new price, the start and the duration."""
    failures: int = 0


class Results(msgspec.Struct):
    """The results that the watches of one process have received."""

    samples: list[tuple[int, int, float]] = []
    """For a result: the lot, the lowest price that its watch had not seen, and the time."""
    errors: int = 0
    backwards: int = 0


class Commands:
    """The commands of the benchmark, for a member or a client."""

    def __init__(self, target: Participant[Any] | Client) -> None:
        self._target = target
        self._tasks: list[asyncio.Task[None]] = []
        self._prices: Table[int, int] = {}
        """The latest result of each watch."""
        self._results = Results()

    async def lead(self, command: Command) -> None:
        """Make this member the master."""
        await self._target.wait_for_master()
        await self._target.transfer_master(self._target.member.id)

    async def elections(self, command: Command) -> int:
        """Return the number of elections that this member has started."""
        return sum(self._target.status().elections.values())

    async def watch(self, command: Command) -> None:
        """Open ``count`` watches of ``outstanding`` lots, and wait for their first results."""
        stride = max(1, command.count // command.outstanding // SAMPLED_WATCHES)
        for number in range(command.count):
            lot = number % command.outstanding
            follow = self._follow(number, lot, is_sampled=number % stride == 0)
            self._tasks.append(asyncio.create_task(follow))
            if number % OPENED_AT_ONCE == 0:
                await asyncio.sleep(0.01)
        while len(self._prices) < command.count:  # noqa: ASYNC110 (an event would cost each result)
            await asyncio.sleep(0.05)

    async def _follow(self, number: int, lot: int, *, is_sampled: bool) -> None:
        watch = self._target.watch(Auction.price, lot)
        while True:
            try:
                price = await anext(watch)
            except ConsensusError:
                self._results.errors += 1
                continue
            if (before := self._prices.get(number)) is not None:
                self._results.backwards += price < before
                if is_sampled:
                    self._results.samples.append((lot, before + 1, time.monotonic()))
            self._prices[number] = price

    async def total(self, command: Command) -> int:
        """Return the sum of the latest results of all watches."""
        return sum(self._prices.values())

    async def results(self, command: Command) -> Results:
        """Return what the watches have seen."""
        return self._results

    async def bid(self, command: Command) -> Bids:
        """Make ``count`` calls in ``seconds``, on random ones of ``outstanding`` lots."""
        bids = Bids()

        async def call(lot: int) -> None:
            began = time.monotonic()
            try:
                price = await self._target.call(Auction.bid, lot)
            except ConsensusError:
                bids.failures += 1
            else:
                bids.calls.append((lot, price, began, time.monotonic() - began))

        await self._target.ping_master()
        chance = random.Random(1)
        start = time.monotonic()
        async with asyncio.TaskGroup() as calls:
            for number in range(command.count):
                calls.create_task(call(chance.randrange(command.outstanding)))
                due = start + command.seconds * (number + 1) / command.count
                await asyncio.sleep(due - time.monotonic())
        return bids

    def cancel(self) -> None:
        """End all watches."""
        for task in self._tasks:
            task.cancel()


def _tls(folder: str, owner: str) -> Tls:
    return Tls(
        certificate=f"{folder}/{owner}.pem",
        key=f"{folder}/{owner}.key",
        authority=f"{folder}/authority.pem",
    )


async def main(role: str, certificates: str, *arguments: str) -> None:
    async with contextlib.AsyncExitStack() as stack:
        if role == "client":
            target = Client(arguments[0], CLUSTER, tls=_tls(certificates, "client-app"))
        else:
            name, directory, listed, address = arguments
            tls = _tls(certificates, f"member-{name}")
            members = dict(each.split("=") for each in listed.split(","))
            target = Participant(
                cluster=CLUSTER,
                member=name,
                members=members,
                state=Auction(),
                directory=directory,
                transport=TcpTransport(members[name], tls=tls),
            )
            await stack.enter_async_context(Admin(target, address=address, tls=tls))
        await stack.enter_async_context(target)
        commands = Commands(target)
        stack.callback(commands.cancel)
        await serve_commands(lambda command: getattr(commands, command.do)(command))


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(main(*sys.argv[2:]))

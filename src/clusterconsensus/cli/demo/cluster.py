"""The demo's member processes: creating the cluster, polling it, and waiting for recovery.

Every wait has a timeout, which ends the demo with a message that names the unmet condition.
"""

import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from clusterconsensus.cli.demo.bank import Book
from clusterconsensus.cli.demo.plan import MemberArguments
from clusterconsensus.cli.demo.processes import Child, DemoError, ProcessState, free_ports
from clusterconsensus.cli.demo.protocol import (
    HOST,
    Add,
    AnyRequest,
    AnyResponse,
    BookResponse,
    Bootstrap,
    Done,
    GetBook,
    GetStatus,
    Status,
    request_once,
)

LOOK_SECONDS = 0.05
STATUS_TIMEOUT_SECONDS = 1.0
START_TIMEOUT_SECONDS = 30.0
BACK_TIMEOUT_SECONDS = 30.0
AGREE_TIMEOUT_SECONDS = 60.0
MASTER_TIMEOUT_SECONDS = 20.0
BOOK_TIMEOUT_SECONDS = 60.0
ORDER_TIMEOUT_SECONDS = 20.0

IDS = "abcdefghi"
ROLES_IN_ORDER = ("master", "follower")


class ClusterMember:
    """One member: its process and how to reach it."""

    def __init__(self, order: MemberArguments, log: Path, ended: asyncio.Future[str]) -> None:
        self.id = order.id
        self.address = order.address
        self.port = order.port
        self.process = Child(f"member {order.id}", order, log, ended)

    async def status(self, *, flush: bool = False) -> Status | None:
        """Return the member's status, or None if it does not respond."""
        if self.process.state is not ProcessState.UP:
            return None
        answer = await request_once(self.port, GetStatus(flush), STATUS_TIMEOUT_SECONDS)
        return answer if isinstance(answer, Status) else None


async def until[FoundT](
    what: str, seconds: float, look: Callable[[], Awaitable[FoundT | None]]
) -> FoundT:
    """Poll until ``look`` returns a value, and return that value.

    Arguments:
        what: The start of the error message, which ends with "within 5 s".
        seconds: The timeout.
        look: Returns a value, or None to keep waiting.

    Raises:
        DemoError: the wait timed out.
    """
    deadline = time.monotonic() + seconds
    while True:
        found = await look()
        if found is not None:
            return found
        if time.monotonic() > deadline:
            raise DemoError(f"{what} within {seconds:g} s")
        await asyncio.sleep(LOOK_SECONDS)


class Cluster:
    """All member processes of the demo.

    Arguments:
        directory: The parent of the members' data directories and log files.
        count: The number of members.
        rng: Chooses the ports.
        unsafe_acknowledge_early: Whether members acknowledge transfers before they are durable.
        ended: Resolved with a message when a member exits unexpectedly.
        dashboard: Whether members run admin listeners.
        is_nondeterministic: Whether members replicate the bank that issues receipts.
    """

    def __init__(
        self,
        directory: Path,
        count: int,
        rng: random.Random,
        unsafe_acknowledge_early: bool,
        ended: asyncio.Future[str],
        *,
        dashboard: bool = False,
        is_nondeterministic: bool = False,
    ) -> None:
        ports = free_ports(3 * count, rng)
        dashboards = {
            name: f"{HOST}:{port}" for name, port in zip(IDS, ports[2 * count :], strict=False)
        }
        self.dashboards = dashboards if dashboard else {}
        """The admin listener address of each member, by id."""
        self.members = [
            ClusterMember(
                MemberArguments(
                    id=name,
                    address=f"{HOST}:{ports[2 * index]}",
                    port=ports[2 * index + 1],
                    directory=str(directory / f"member-{name}"),
                    dashboards=self.dashboards,
                    unsafe_acknowledge_early=unsafe_acknowledge_early,
                    is_nondeterministic=is_nondeterministic,
                ),
                directory / f"member-{name}.log",
                ended,
            )
            for index, name in enumerate(IDS[:count])
        ]

    @property
    def majority_survives_one(self) -> bool:
        """Whether the cluster can go on without one of its members."""
        return len(self.members) >= 3

    async def found(self) -> None:
        """Start all processes; the first begins a new cluster, the others are added to it."""
        for member in self.members:
            await member.process.start()
        for member in self.members:
            await until(f"member {member.id} failed to start", START_TIMEOUT_SECONDS, member.status)
        first, *others = self.members
        await self._order(first, Bootstrap())
        for other in others:
            await self._order(first, Add(other.id, other.address))
        await self.until_agreed()

    async def _order(self, member: ClusterMember, order: AnyRequest) -> None:
        answer = await request_once(member.port, order, ORDER_TIMEOUT_SECONDS)
        if not isinstance(answer, Done):
            raise DemoError(
                f"request {order} to member {member.id} failed: {answer or 'no response'}"
            )

    async def statuses(self, *, flush: bool = False) -> list[Status | None]:
        """Return the current status of each member."""
        return list(await asyncio.gather(*(member.status(flush=flush) for member in self.members)))

    async def master(self) -> ClusterMember:
        """Wait for a master and return it.

        Raises:
            DemoError: the wait timed out.
        """

        async def look() -> ClusterMember | None:
            for member, status in zip(self.members, await self.statuses(), strict=True):
                # Require a majority: a member that was just resumed may still claim to be master.
                if (
                    status is not None
                    and status.role == "master"
                    and await self._contacts(status.id)
                ):
                    return member
            return None

        return await until("no master was found", MASTER_TIMEOUT_SECONDS, look)

    async def _contacts(self, master: str) -> bool:
        responding = sum(
            status is not None and status.master == master for status in await self.statuses()
        )
        return responding > len(self.members) // 2

    async def until_back(self, member: ClusterMember) -> None:
        """Wait until a member has rejoined and applied everything committed so far."""
        target = max((status.commit for status in await self.statuses() if status), default=0)

        async def look() -> Status | None:
            status = await member.status()
            if status is None or status.role not in ROLES_IN_ORDER or not status.master:
                return None
            return status if status.applied >= target else None

        await until(f"member {member.id} failed to restart", BACK_TIMEOUT_SECONDS, look)

    async def until_agreed(self) -> None:
        """Wait until all members are up, one leads, and all have applied the same log to its end.

        Raises:
            DemoError: the wait timed out.
        """
        before: list[tuple[int, str]] = []
        names = [member.id for member in self.members]

        async def look() -> bool | None:
            nonlocal before
            now = [status for status in await self.statuses(flush=True) if status is not None]
            marks = [(status.applied, status.ballot) for status in now]
            agreed = (
                len(now) == len(self.members)
                and len(set(marks)) == 1
                and sum(status.role == "master" for status in now) == 1
                and all(status.role in ROLES_IN_ORDER for status in now)
                and all(status.last_sequence == status.applied for status in now)
                and all(sorted(status.members) == names for status in now)
                and not any(status.waiting for status in now)
            )
            # require it twice, because the statuses are not simultaneous
            if agreed and marks == before:
                return True
            before = marks if agreed else []
            return None

        await until("the members did not agree", AGREE_TIMEOUT_SECONDS, look)

    async def books(self) -> list[Book]:
        """Read the state through every member, both linearizably and locally.

        Raises:
            DemoError: a read failed.
        """
        books = []
        for member in self.members:
            for linearizable in (True, False):
                answer: AnyResponse | None = await request_once(
                    member.port, GetBook(linearizable), BOOK_TIMEOUT_SECONDS
                )
                if not isinstance(answer, BookResponse):
                    raise DemoError(
                        f"member {member.id} could not be read: {answer or 'no answer'}"
                    )
                books.append(answer.book)
        return books

    async def restart_all(self) -> None:
        """Kill all members at once, and start them again from what their disks hold."""
        for member in self.members:
            member.process.send_signal(signal.SIGKILL)
        await asyncio.gather(*(member.process.wait() for member in self.members))
        for member in self.members:
            await member.process.start()

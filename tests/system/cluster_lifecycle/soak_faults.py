"""Faults that the soak test injects: lasting faults (*troubles*) and one-off actions (*deeds*).

A lasting fault affects one member while an action targets another, so two of five members are
impaired at once. The healthy members must make progress, and membership changes must succeed.
"""

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from tests.system.cluster_lifecycle.children import Group, RefusedError
from tests.system.cluster_lifecycle.disks import Disks

PAUSE_SECONDS = 0.05
"""The delay between requests to a member."""


class TroubledGroup(Group):
    """A group that tracks which members have injected faults.

    Arguments:
        disks: What the members' directories lie on; None for the one disk that ``base`` is on.
        transport: The name of their transport.
    """

    pause_seconds = 0.02

    def __init__(
        self, base: Path, names: str, seed: int, disks: Disks | None, transport: str
    ) -> None:
        super().__init__(base, names, seed, compacts=True, lanes=1, transport=transport)
        self.disks = disks
        self.troubled: set[str] = set()
        self.refusal = ""
        """The reason for the latest failed attempt."""

    def directory(self, name: str) -> Path:
        place = self.base if self.disks is None else self.disks.place(name)
        return place / f"{name}.member"

    def well(self, but: str = "") -> tuple[str, ...]:
        """Return the running members without an injected fault."""
        return tuple(name for name in self.running if name != but and name not in self.troubled)

    async def go_on(self, but: str = "") -> None:
        """Wait until every healthy member has had more changes acknowledged."""
        await self.progress(*self.well(but))

    async def insist(self, do: str, name: str = "") -> None:
        """Retry a command on healthy members until it succeeds."""
        while True:
            via = self.running[self.chance.choice(self.well(name))]
            try:
                await via.ask(do, id=name, address=self.addresses.get(name, ""))
            except RefusedError as error:
                self.refusal = str(error)
                await asyncio.sleep(PAUSE_SECONDS)
            else:
                return

    async def leave(self, name: str) -> None:
        """Stop a member cleanly while it writes."""
        assert await self.running.pop(name).leave() == 0

    async def begin_anew(self, name: str, do: str) -> None:
        """Start a member on an empty directory and admit it to the cluster."""
        await self.kill(name)
        shutil.rmtree(self.directory(name))
        await self.start(name)
        await self.insist(do, name)
        await self.running[name].ask("write")


Trouble = Callable[[TroubledGroup, str], AbstractAsyncContextManager[None]]
Deed = Callable[[TroubledGroup, str], Awaitable[None]]


# -- troubles


@asynccontextmanager
async def nothing(group: TroubledGroup, name: str) -> AsyncIterator[None]:
    yield


@asynccontextmanager
async def killed(group: TroubledGroup, name: str) -> AsyncIterator[None]:
    await group.kill(name)
    yield
    await group.restart(name)


@asynccontextmanager
async def frozen(group: TroubledGroup, name: str) -> AsyncIterator[None]:
    child = group.running[name]
    child.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        child.signal(signal.SIGCONT)


@asynccontextmanager
async def without_space(group: TroubledGroup, name: str) -> AsyncIterator[None]:
    """Fill the disk; the member must report both the condition and its end."""
    disks = _disks(group)
    try:
        disks.fill(name)
        while not await _said(group, name, "disk_full"):
            disks.fill(name)  # what it has removed made room
        yield
    finally:
        disks.free(name)
    while await _said(group, name, "disk_full"):
        pass


@asynccontextmanager
async def started_without_space(group: TroubledGroup, name: str) -> AsyncIterator[None]:
    """Stop or kill the member, and restart it while its disk is full."""
    async with without_space(group, name):
        if group.chance.random() < 0.5:
            await group.kill(name)
        else:
            await group.leave(name)
        _disks(group).fill(name)
        await group.restart(name)
        yield


def _disks(group: TroubledGroup) -> Disks:
    assert group.disks is not None
    return group.disks


async def _said(group: TroubledGroup, name: str, what: str) -> object:
    """Return a member's status after a short delay."""
    await asyncio.sleep(PAUSE_SECONDS)
    return (await group.running[name].ask("status"))[what]


# -- deeds


async def let_it_write(group: TroubledGroup, name: str) -> None:
    await group.go_on()


async def restart(group: TroubledGroup, name: str) -> None:
    await group.leave(name)
    await group.go_on()
    await group.restart(name)


async def transfer(group: TroubledGroup, name: str) -> None:
    await group.insist("transfer", name)


async def take_and_give_the_vote(group: TroubledGroup, name: str) -> None:
    await group.insist("demote", name)
    await group.go_on()
    await group.insist("promote", name)


async def remove_and_add(group: TroubledGroup, name: str) -> None:
    await group.insist("remove", name)
    await group.begin_anew(name, "add")


async def remove_while_away(group: TroubledGroup, name: str) -> None:
    """Remove a stopped member, which must detect its removal after a restart."""
    await group.kill(name)
    await group.insist("remove", name)
    await group.start(name)
    while await _said(group, name, "role") != "removed":
        pass
    await group.begin_anew(name, "add")


async def lose_the_disk(group: TroubledGroup, name: str) -> None:
    await group.begin_anew(name, "replace")


async def flip_a_journal(group: TroubledGroup, name: str) -> None:
    await _flip(group, name, "journal-*.log")


async def flip_a_snapshot(group: TroubledGroup, name: str) -> None:
    await _flip(group, name, "snapshot-*.snap")


async def _flip(group: TroubledGroup, name: str, pattern: str) -> None:
    """Corrupt a stopped member's file, other than the active one, and restart it."""
    await group.kill(name)
    files = sorted(group.directory(name).glob(pattern))[:-1]
    if files:
        path = group.chance.choice(files)
        content = bytearray(path.read_bytes())
        used = len(content.rstrip(b"\0"))
        place = group.chance.randrange(min(4_096, used - 1), used)
        content[place] ^= 1 << group.chance.randrange(8)
        path.write_bytes(content)
    await group.restart(name)


TROUBLES: tuple[Trouble, ...] = (
    nothing,
    killed,
    killed,
    frozen,
    without_space,
    started_without_space,
)

FULL = (without_space, started_without_space)
"""Faults that need a separate disk per member."""

DEEDS: tuple[Deed, ...] = (
    let_it_write,
    restart,
    transfer,
    take_and_give_the_vote,
    remove_and_add,
    remove_while_away,
    lose_the_disk,
    flip_a_journal,
    flip_a_snapshot,
)

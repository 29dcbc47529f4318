"""A member of a class whose versions change its indexes, and which makes calls until it is killed.

It reads commands as lines of JSON, like ``upgrade_member``.
"""

import asyncio
import contextlib
import json
import random
import sys
from dataclasses import dataclass

from clusterconsensus import ConsensusError, Index, Machine, Participant, Refusal, Table
from tests.system.cluster_lifecycle.application import SETTINGS
from tests.system.cluster_lifecycle.upgrade_member import say

USERS = 30
CALLERS = 3
PAUSE_SECONDS = 0.03
QUICK_CALLS = 50
"""Each time a member has made this many calls since its last command, its pauses become longer.
Otherwise a slow machine would make the log longer, whose replay would then take longer still."""


@dataclass
class User:
    email: str
    name: str
    badge: int


def users_class(version):
    """Version 2 adds a unique index, 3 replaces another, 4 retires a third, and 5 deletes both."""

    def until(last):
        return last if version >= last else None

    class Users(Machine, version=version):
        users: Table[int, User] = {}  # noqa: RUF012
        firsts: list[int] = []  # noqa: RUF012
        if version >= 2:
            by_email = Index(users, lambda user: user.email, unique=True, since_version=2)
        if version >= 3:
            by_caseless = Index(users, lambda user: user.name.lower(), unique=True, since_version=3)
        if version < 5:
            by_name = Index(users, lambda user: user.name, unique=True, until_version=until(3))
            by_badge = Index(users, lambda user: user.badge, unique=True, until_version=until(4))

        def save(self, number: int, email: str, name: str, badge: int) -> None:
            user = self.users.setdefault(number, User(email, name, badge))
            user.email, user.name, user.badge = email, name, badge
            names = self.by_caseless if self.context.version >= 3 else self.by_name
            self.firsts = [*self.firsts[-50:], *names(at_least=name.lower(), limit=1)]

    return Users


class Host:
    def __init__(self, order):
        self.kind = users_class(order["version"])
        self.member = Participant(
            cluster="users",
            member=order["id"],
            members=order["members"],
            state=self.kind(),
            directory=order["directory"],
            settings=SETTINGS,
        )
        self.rng = random.Random(f"{order['id']} {order['version']}")
        self.is_paused = False
        self.calls_since_command = 0
        self.callers = []
        self.refusers = []
        self.answered = asyncio.Event()

    async def call_repeatedly(self):
        draw = self.rng.randrange
        while not self.is_paused:
            user = f"e{draw(2 * USERS)}", f"{'nN'[draw(2)]}{draw(2 * USERS)}", draw(2 * USERS)
            with contextlib.suppress(ConsensusError):
                try:
                    await self.member.call(self.kind.save, draw(USERS), *user)
                except Refusal as refusal:
                    self.refusers += [word for word in str(refusal).split() if "by_" in word]
                    self.answered.set()
            self.calls_since_command += 1
            await asyncio.sleep(PAUSE_SECONDS * (1 + self.calls_since_command // QUICK_CALLS))

    async def progress(self):
        await self.refusals(count=3)

    async def refusals(self, count=50):
        """Wait for further refusals, and return the indexes that have made them."""
        start = len(self.refusers) + CALLERS  # those in flight may have an earlier version
        while len(self.refusers) < start + count:
            self.answered.clear()
            await self.answered.wait()
        return sorted(set(self.refusers[start:]))

    async def pause(self):
        self.is_paused = True
        await asyncio.gather(*self.callers)

    async def snapshot(self):
        await self.member.snapshot()

    async def report(self):
        text = await self.member.read(lambda users: repr(vars(users)))
        status = self.member.status()
        return {"text": text, "version": status.state_version, "divergences": status.divergences}


async def main():
    host = Host(json.loads(sys.argv[1]))
    async with host.member:
        host.callers = [asyncio.create_task(host.call_repeatedly()) for _ in range(CALLERS)]
        say(ready=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            command = json.loads(line)
            host.calls_since_command = 0
            say(answer=command["number"], result=await getattr(host, command["do"])())


if __name__ == "__main__":
    asyncio.run(main())

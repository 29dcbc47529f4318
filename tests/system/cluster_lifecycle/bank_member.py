"""A member of a bank whose transfers have a bug, and which makes transfers until it is killed.

It reads commands as lines of JSON, like ``upgrade_member``.
"""

import asyncio
import contextlib
import json
import random
import sys
from dataclasses import dataclass

import clusterconsensus
from clusterconsensus import ApplyError, ConsensusError, Machine, Participant
from tests.system.cluster_lifecycle.application import SETTINGS
from tests.system.cluster_lifecycle.upgrade_member import say

ACCOUNTS = 20
OPENING_CENTS = 10_000
CALLERS = 4


@dataclass
class Account:
    cents: int


def bank_class(*, is_atomic):
    mapping = clusterconsensus.Table if is_atomic else dict
    keywords = {"version": 2, "atomic_since": 2} if is_atomic else {"atomic_since": None}

    class Bank(Machine, **keywords):
        accounts: mapping[int, Account] = {n: Account(OPENING_CENTS) for n in range(ACCOUNTS)}  # noqa: RUF012
        recent: list[tuple[int, int]] = []  # noqa: RUF012

        def transfer(self, source: int, target: int) -> None:
            account = self.accounts[source] = self.accounts.pop(source)
            account.cents -= 1
            self.recent.append((source, target))
            self.accounts[target].cents += 1  # the bug: the target may be missing
            del self.recent[:-50]

    return Bank


class Host:
    def __init__(self, order):
        self.kind = bank_class(is_atomic=order["is_atomic"])
        self.member = Participant(
            cluster="bank",
            member=order["id"],
            members=order["members"],
            state=self.kind(),
            directory=order["directory"],
            settings=SETTINGS,
        )
        self.rng = random.Random(order["id"])
        self.is_paused = False
        self.callers = []
        self.failures = 0
        self.failed = asyncio.Event()

    async def call_repeatedly(self):
        while not self.is_paused:
            source = self.rng.randrange(ACCOUNTS)
            target = self.rng.randrange(ACCOUNTS + 5)
            with contextlib.suppress(ConsensusError):
                try:
                    await self.member.call(self.kind.transfer, source, target)
                except ApplyError as error:
                    self.failures += error.kind == "KeyError"
                    self.failed.set()
            await asyncio.sleep(0.005)  # limits the load

    async def fail(self):
        """Wait for further calls that run into the bug."""
        goal = self.failures + 10
        while self.failures < goal:
            self.failed.clear()
            await self.failed.wait()

    async def pause(self):
        self.is_paused = True
        await asyncio.gather(*self.callers)

    async def snapshot(self):
        await self.member.snapshot()

    async def books(self):
        total, text = await self.member.read(
            lambda bank: (sum(each.cents for each in bank.accounts.values()), repr(vars(bank)))
        )
        status = self.member.status()
        return {
            "total": total,
            "text": text,
            "version": status.state_version,
            "divergences": status.divergences,
            "snapshot_seq": status.snapshot_sequence,
        }


async def main():
    host = Host(json.loads(sys.argv[1]))
    async with host.member:
        host.callers = [asyncio.create_task(host.call_repeatedly()) for _ in range(CALLERS)]
        say(ready=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            command = json.loads(line)
            say(answer=command["number"], result=await getattr(host, command["do"])())


if __name__ == "__main__":
    asyncio.run(main())

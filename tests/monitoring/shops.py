"""A class whose calls can be refused or raise, and whose timer can fail."""

import contextlib

from clusterconsensus import ApplyError, Machine, Refusal, query, timer
from clusterconsensus.admin import Admin
from tests.harness.ports import Ports
from tests.participant import helpers


class SoldOut(Refusal):
    pass


class Shop(Machine):
    prices: dict[str, int] = {"apple": 3, "plum": 0}  # noqa: RUF012
    closing: list[str] = []  # noqa: RUF012

    def sell(self, item: str) -> int:
        if not self.prices[item]:
            raise SoldOut(item)
        return self.prices[item]

    def close(self, item: str) -> None:
        self.closing.append(item)

    @query
    def size(self) -> int:
        return len(self.prices)

    @timer(when=lambda self, now: self.closing)
    def sweep(self) -> None:
        del self.prices[self.closing[0]]
        del self.closing[0]


async def sell(member, *items):
    for item in items:
        with contextlib.suppress(ApplyError):
            await member.call(Shop.sell, item)


@contextlib.asynccontextmanager
async def shops(directory):
    """Yield three members of ``Shop``, of which a is master, and their admin addresses."""
    async with helpers.cluster(directory) as members, contextlib.AsyncExitStack() as stack:
        await members.form("a", state=Shop())
        for name in "bc":
            await members.start(name, state=Shop())
            await members["a"].add_participant(members.member(name))
        ports = Ports()
        stack.callback(ports.close)
        addresses = {name: ports.take() for name in "abc"}
        for name, address in addresses.items():
            await stack.enter_async_context(Admin(members[name], address=address, others=addresses))
        yield members, addresses

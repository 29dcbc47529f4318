"""One member with a ``Machine``. Its arguments are ``PARENT SYSTEM DIRECTORY INDEX ADDRESS...``."""

import asyncio
import sys
import time
from functools import partial

from bench.compare.snapshot_pause.workload import (
    CALL_PAUSE_SECONDS,
    PATIENCE_SECONDS,
    Order,
    add_orders,
)
from bench.engine.cluster.child import serve
from bench.support.processes import Command, die_with_parent
from clusterconsensus import Machine, Participant, Settings, Table


class Shop(Machine):
    orders: Table[int, Order] = {}  # noqa: RUF012

    def fill(self) -> None:
        add_orders(self.orders)

    def pay(self) -> None:
        self.orders[0].paid += 1


async def longest_call_during_snapshot(shop: Participant[Shop]) -> float:
    await shop.call(Shop.pay)
    await shop.read(lambda _: None)  # a follower may still lag
    snapshot = asyncio.create_task(shop.snapshot())
    longest = 0.0
    while not snapshot.done():
        due = time.monotonic() + CALL_PAUSE_SECONDS
        await asyncio.sleep(CALL_PAUSE_SECONDS)
        await shop.call(Shop.pay)
        longest = max(longest, time.monotonic() - due)
    await snapshot
    return longest


async def handle(shop: Participant[Shop], command: Command) -> object:
    match command.do:
        case "is_master":
            return shop.is_master
        case "fill":
            return [await shop.call(Shop.fill) for _ in range(command.count)]
        case "snapshot":
            return await longest_call_during_snapshot(shop)
        case _:
            raise ValueError(command.do)


async def main(system: str, directory: str, index: str, *addresses: str) -> None:
    settings = Settings(
        snapshot_in_fork=system == "snapshot_in_fork",
        snapshot_on_close=False,
        submit_timeout_seconds=PATIENCE_SECONDS,
        read_timeout_seconds=PATIENCE_SECONDS,
    )
    async with Participant(
        cluster="shop",
        member=index,
        members={str(number): address for number, address in enumerate(addresses)},
        state=Shop(),
        directory=directory,
        settings=settings,
    ) as shop:
        await serve(partial(handle, shop))


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(main(*sys.argv[2:]))

"""Short-lived clients over TLS, until it is killed: ``python -m shop.visitors RATE ADDRESS...``."""

import asyncio
import itertools
import sys

from clusterconsensus.store import StoreClient

from . import config

TIMEOUT_SECONDS = 120
STAY_SECONDS = 0.3
"""Each connection outlives a collection of young objects in its member."""


async def visit(address: str) -> None:
    tls = config.tls("client-app")
    async with StoreClient([address], tls=tls, timeout=TIMEOUT_SECONDS) as store:
        await store.put(f"visitor/{address}", "here", ttl=5)
        await store.range("visitor/")
        await asyncio.sleep(STAY_SECONDS)


async def main(clients_per_second: int, addresses: list[str]) -> None:
    for address in itertools.cycle(addresses):
        visits = (visit(address) for _ in range(clients_per_second))
        await asyncio.gather(asyncio.sleep(1), *visits)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2:]))

"""Stores the first version of all data: ``python -m shop.fill ADDRESS SESSIONS PRODUCTS``."""

import asyncio
import os
import sys

from clusterconsensus.client import Client
from clusterconsensus.store import StoreClient

from . import config
from .layout import SESSION_SECONDS, session_key

BATCH_PRODUCTS = 1000


async def store_sessions(address: str, count: int) -> None:
    numbers = iter(range(count))

    async def put_some() -> None:
        for number in numbers:
            await store.put(session_key(number), "0", ttl=SESSION_SECONDS)

    async with StoreClient(address, tls=config.tls("client-app"), timeout=60) as store:
        await asyncio.gather(*(put_some() for _ in range(500)))


async def add_products(count: int) -> None:
    addresses = os.environ["TILL_ADDRESSES"].split(",")
    async with Client(addresses, "till", tls=config.tls("client-app")) as till:
        for first in range(0, count, BATCH_PRODUCTS):
            numbers = list(range(first, min(first + BATCH_PRODUCTS, count)))
            await till.submit(["add_products", [numbers], {}], timeout=60)


if __name__ == "__main__":
    asyncio.run(store_sessions(sys.argv[1], int(sys.argv[2])))
    asyncio.run(add_products(int(sys.argv[3])))

"""Stores short-lived keys until it is killed: ``python -m shop.churn KEYS_PER_SECOND``."""

import asyncio
import itertools
import sys

from clusterconsensus.store import Store

PAUSE_SECONDS = 0.1


async def main(keys_per_second: int) -> None:
    numbers, batch = itertools.count(), round(keys_per_second * PAUSE_SECONDS)
    async with Store.from_env() as store:
        while True:
            puts = (store.put(f"token/{next(numbers)}", "", ttl=5) for _ in range(batch))
            await asyncio.gather(asyncio.sleep(PAUSE_SECONDS), *puts)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))

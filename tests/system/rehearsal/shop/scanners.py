"""Light clients over TLS: ``python -m shop.scanners CLIENTS GAP TIMEOUT ADDRESS...``.

Each client adds to one counter, on average every ``GAP`` seconds. The program prints a line when
all have connected. After a line of input, each makes one more call, and the program prints all
calls and the counter's value as JSON.
"""

import asyncio
import json
import random
import sys
import time

from clusterconsensus import ConsensusError
from clusterconsensus.store import StoreClient

from . import config

COUNTER = "scans"
FIRST_CALLS = 10
"""After these, a client has the connections that a long-running one has."""
STARTING_CLIENTS = 2
"""How many clients make their first calls at once."""


class Scanners:
    """The clients and their calls."""

    def __init__(self, gap: float, timeout: float, addresses: list[str]) -> None:
        self._gap = gap
        self._timeout = timeout
        self._addresses = addresses
        self._tls = config.tls("client-app")
        self._starting = asyncio.Semaphore(STARTING_CLIENTS)
        self._is_ending = False
        self._calls: list[dict[str, object]] = []

    async def run(self, count: int) -> None:
        """Run the clients until the input has a line, and print the report."""
        connected = [asyncio.Event() for _ in range(count)]
        async with asyncio.TaskGroup() as clients:
            for number, event in enumerate(connected):
                clients.create_task(self._scan(number, event))
            for event in connected:
                await event.wait()
            print("connected", flush=True)
            await asyncio.to_thread(sys.stdin.readline)
            self._is_ending = True
        async with self._client(0) as store:
            total = await store.counter(COUNTER).value()
        print(json.dumps({"calls": self._calls, "total": total}), flush=True)

    def _client(self, number: int) -> StoreClient:
        first = number % len(self._addresses)
        addresses = self._addresses[first:] + self._addresses[:first]
        return StoreClient(addresses, tls=self._tls, timeout=self._timeout)

    async def _scan(self, number: int, connected: asyncio.Event) -> None:
        rng = random.Random(number)
        async with self._client(number) as store:
            async with self._starting:
                for _ in range(FIRST_CALLS):
                    await self._add(store)
            connected.set()
            is_last = False
            while not is_last:
                await asyncio.sleep(self._gap * rng.uniform(0.5, 1.5))
                is_last = self._is_ending
                await self._add(store)

    async def _add(self, store: StoreClient) -> None:
        began = time.monotonic()
        value = None
        try:
            value = await store.counter(COUNTER).add()
        except ConsensusError as error:
            print(time.strftime("%X"), repr(error), file=sys.stderr)
        self._calls.append({"value": value, "seconds": time.monotonic() - began})


if __name__ == "__main__":
    scanners = Scanners(float(sys.argv[2]), float(sys.argv[3]), sys.argv[4:])
    asyncio.run(scanners.run(int(sys.argv[1])))

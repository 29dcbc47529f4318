"""A member whose class gains an outbox in version 2, and whose network a file can partition.

Arguments: the folder, the name, the version, the members, the admin address, the service's address.
"""

import asyncio
import http.client
import json
import logging
import signal
import sys
from pathlib import Path

from clusterconsensus import Machine, OutboxHandler, Participant, TcpTransport, outbox, query
from clusterconsensus.admin import Admin
from tests.participant.helpers import CuttableTransport

CONCURRENCY = 8


class Shop(Machine):
    unpaid: dict[str, int] = {}  # noqa: RUF012
    results: list[tuple[str, int]] = []  # noqa: RUF012

    def order(self, numbers: list[int]) -> None:
        self.unpaid.update((f"order-{number}", number) for number in numbers)

    @query
    def recorded(self) -> list[tuple[str, int]]:
        return list(self.results)


class ShopWithOutbox(Shop, version=2):
    @outbox("unpaid", since_version=2)
    def charged(self, key: str, cents: int, receipt: int) -> None:
        self.results.append((key, receipt))


class FileCuts:
    """Isolates each member that has a file ``NAME.isolated``."""

    def __init__(self, folder):
        self._folder = folder

    def are_cut(self, *names):
        return any((self._folder / f"{name}.isolated").exists() for name in names)


async def main(folder, name, version, members, admin, service):
    def charge(key, cents):
        connection = http.client.HTTPConnection(service, timeout=30)
        try:
            connection.request("POST", f"/{name}/{key}/{cents}")
            response = connection.getresponse()
            if response.status != 200:
                raise OSError(f"the service responded with {response.status}")
            return int(response.read())
        finally:
            connection.close()

    addresses = json.loads(members)
    handlers = [OutboxHandler(ShopWithOutbox.charged, charge, concurrency=CONCURRENCY)]
    member = Participant(
        cluster="shop",
        member=name,
        members=addresses,
        state=Shop() if version == "1" else ShopWithOutbox(),
        directory=Path(folder, name),
        transport=CuttableTransport(FileCuts(Path(folder)), name, TcpTransport(addresses[name])),
        outbox_handlers=[] if version == "1" else handlers,
    )
    must_stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, must_stop.set)
    async with Admin(member, address=admin), member:
        await must_stop.wait()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    asyncio.run(main(*sys.argv[1:]))

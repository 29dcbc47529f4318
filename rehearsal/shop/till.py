"""A service with a member of a replicated class. The web workers are its clients."""

import asyncio
import os
import signal

from clusterconsensus import Machine, Participant, Settings, TcpTransport
from clusterconsensus.admin import Admin

from . import config


class Till(Machine):
    sold: int = 0

    def sell(self, count: int) -> int:
        self.sold += count
        return self.sold


class TillWithRefunds(Till):
    """Release 2 adds an attribute and a method, and does not use them yet."""

    refunded: int = 0

    def refund(self, count: int) -> int:
        self.refunded += count
        return self.refunded


async def main() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    members, tls = config.members("TILL_MEMBERS"), config.tls(f"member-{config.NAME}")
    participant = Participant(
        cluster="till",
        member=config.NAME,
        members=members,
        state={"1": Till, "2": TillWithRefunds}[os.environ["SHOP_RELEASE"]](),
        directory=os.environ["TILL_DIRECTORY"],
        transport=TcpTransport(members[config.NAME], tls=tls),
        settings=Settings(log_cache_bytes=4 * 2**20),  # the default would take an hour to fill
    )
    async with Admin(participant, address=os.environ["TILL_ADMIN"], tls=tls), participant:
        await stop.wait()


if __name__ == "__main__":
    asyncio.run(main())

"""A service with a member of a replicated class. The web workers are its clients."""

import asyncio
import contextlib
import importlib
import os
import signal

from clusterconsensus import Participant, Settings, TcpTransport
from clusterconsensus.admin import Admin

from . import config


def settings() -> Settings:
    # The default log cache would take an hour to fill.
    return Settings(log_cache_bytes=4 * 2**20, snapshot_in_fork=True)


async def main() -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    release = importlib.import_module(f"shop.till_{os.environ['SHOP_RELEASE']}")
    members, tls = config.members("TILL_MEMBERS"), config.tls(f"member-{config.NAME}")
    participant = Participant(
        cluster="till",
        member=config.NAME,
        members=members,
        state=release.Till(),
        directory=os.environ["TILL_DIRECTORY"],
        transport=TcpTransport(members[config.NAME], tls=tls),
        settings=settings(),
    )
    async with Admin(participant, address=os.environ["TILL_ADMIN"], tls=tls), participant:
        await participant.wait_closed()


if __name__ == "__main__":
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(main())

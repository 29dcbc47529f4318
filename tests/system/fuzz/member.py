"""A member process to fuzz: ``python -m tests.system.fuzz.member KIND ADDRESS DIRECTORY``.

It prints its status as one line of JSON for each input line, and exits at the end of input.
"""

import asyncio
import json
import logging
import sys
import time
from typing import Any

from clusterconsensus import Member, Participant
from clusterconsensus.admin import Admin
from clusterconsensus.runtime.footprint import current_bytes
from clusterconsensus.transport.registry import make_transport


class Echo:
    """A state that returns its input."""

    def apply(self, change: object, context: object) -> object:
        return change

    def query(self, question: object) -> object:
        return question

    def snapshot(self) -> bytes:
        return b""

    def install(self, snapshot: Any) -> None:
        pass


class Held:
    """Measures the longest event loop stall in CPU seconds, independently of the machine's load."""

    longest = 0.0

    async def watch(self) -> None:
        while True:
            before = time.thread_time()
            await asyncio.sleep(0.005)
            self.longest = max(self.longest, time.thread_time() - before)


async def main(kind: str, address: str, directory: str) -> None:
    participant = Participant(
        cluster="shop",
        member=Member("a", address),
        state=Echo(),
        directory=directory,
        transport=make_transport(kind, address),
    )
    loop, held = asyncio.get_running_loop(), Held()
    orders = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    async with participant, Admin(participant, address="127.0.0.1:0") as admin:
        await participant.init_master()
        watching = loop.create_task(held.watch())
        while await orders.readline():
            status = participant.status()
            reported = {
                "admin": admin.address,
                "role": status.role,
                "ballot": str(status.ballot),
                "longest": held.longest,
                "bytes": current_bytes(),
            }
            held.longest = 0.0
            print(json.dumps(reported), flush=True)
        watching.cancel()


if __name__ == "__main__":
    logging.disable()
    asyncio.run(main(*sys.argv[1:]))

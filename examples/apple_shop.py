"""Three processes share a lock and a counter. Run each command in its own terminal::

    python examples/apple_shop.py a
    python examples/apple_shop.py b
    python examples/apple_shop.py c

No number is sold twice. Kill any process, and the others continue. Restart it, and it catches up.
"""

import asyncio
import contextlib
import signal
import sys

from clusterconsensus import ConsensusError
from clusterconsensus.store import Store

MEMBERS = {"a": "127.0.0.1:7001", "b": "127.0.0.1:7002", "c": "127.0.0.1:7003"}


async def main(name: str) -> None:
    """Run one member, and sell an apple every second."""
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with Store(name, members=MEMBERS, directory=f"~/apple-data/{name}") as store:
        while True:
            try:
                async with store.lock("till", ttl=5):  # released after 5 s if this process dies
                    number = await store.counter("apples").add(1)
                    print(f"{name} sold apple number {number}", flush=True)
            except ConsensusError as error:  # for example, two of the three are down
                print(f"the sale failed: {error}", file=sys.stderr)
            await asyncio.sleep(1)


if __name__ == "__main__":
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(main(sys.argv[1]))

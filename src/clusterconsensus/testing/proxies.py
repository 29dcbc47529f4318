"""Bad ways to a peer, for transports over TCP: one that damages what passes, and one to nobody."""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from random import Random

from clusterconsensus.transport.address import parse_address

PIECE_BYTES = 65536
UNNOTICED_BYTES = 1024 * 1024
"""A damaged connection is ended after so much more. Not every bit means something, so the peers may
well go on with it."""
UNHARMED_BYTES = (1, 300, 3_000, 30_000, 100_000)
"""After how many bytes, at the latest, each of the first connections is damaged. Those after them
are left alone."""


def free_address() -> str:
    """An address of this host at which nobody listens now."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{held.getsockname()[1]}"


@contextmanager
def silent_address() -> Iterator[str]:
    """An address at which the system takes connections, and nobody ever reads a byte of them."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield f"127.0.0.1:{silent.getsockname()[1]}"


class CorruptingProxy:
    """Passes connections on, and flips one bit in each of the first of them.

    Attributes:
        address: Where it listens.
        target: Where it leads to.
    """

    def __init__(self, target: str) -> None:
        self.address = ""
        self.target = target
        self._chance = Random(1)
        self._left = [self._chance.randrange(most) for most in reversed(UNHARMED_BYTES)]
        self._passing: set[asyncio.Task[None]] = set()

    @property
    def is_harmless(self) -> bool:
        """Whether it damages nothing any more."""
        return not self._left

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Reach the target. Override it for what is no TCP address."""
        return await asyncio.open_connection(*parse_address(self.target))

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Pass one connection on until either side ends it."""
        task = asyncio.current_task()
        assert task is not None
        self._passing.add(task)
        back: asyncio.StreamWriter | None = None
        try:
            there, back = await self.connect()
            ways = [
                asyncio.ensure_future(self._carry(reader, back, damages=True)),
                asyncio.ensure_future(self._carry(there, writer, damages=False)),
            ]
            try:
                await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for way in ways:
                    way.cancel()
                await asyncio.gather(*ways, return_exceptions=True)
        except (OSError, asyncio.CancelledError):
            pass  # nobody is there, or ``close``; either way this connection ends
        finally:
            self._passing.discard(task)
            writer.transport.abort()
            if back is not None:
                back.transport.abort()

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, damages: bool
    ) -> None:
        passed, last = 0, math.inf
        with suppress(OSError):
            while passed < last and (piece := await reader.read(PIECE_BYTES)):
                if damages and self._left and self._left[-1] < passed + len(piece):
                    changed = bytearray(piece)
                    changed[max(0, self._left.pop() - passed)] ^= 1 << self._chance.randrange(8)
                    damages, piece = False, bytes(changed)
                    last = passed + UNNOTICED_BYTES
                passed += len(piece)
                writer.write(piece)
                await writer.drain()

    async def close(self) -> None:
        """End every connection."""
        passing = list(self._passing)
        for task in passing:
            task.cancel()
        await asyncio.gather(*passing, return_exceptions=True)


@asynccontextmanager
async def damaging_way(target: str) -> AsyncIterator[CorruptingProxy]:
    """A way to an address that damages what passes it."""
    way = CorruptingProxy(target)
    server = await asyncio.start_server(way.accept, "127.0.0.1", 0)
    way.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield way
    finally:
        server.close()
        await way.close()
        await server.wait_closed()

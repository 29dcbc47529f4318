"""Network faults for TCP-based transports: a corrupting proxy and a peer that never reads."""

import asyncio
import math
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from random import Random

from clusterconsensus.transport.address import parse_address

CHUNK_BYTES = 65536
UNNOTICED_BYTES = 1024 * 1024
"""How many more bytes a corrupted connection carries before the proxy closes it. Some bits are
insignificant, so the peers may never close it themselves.
"""
UNHARMED_BYTES = (1, 300, 3_000, 30_000, 100_000)
"""For each of the first connections, the upper bound of the offset at which it is corrupted."""


def free_address() -> str:
    """Return a loopback address whose port is currently free."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{held.getsockname()[1]}"


@contextmanager
def silent_address() -> Iterator[str]:
    """Yield an address that accepts connections but never reads from them."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield f"127.0.0.1:{silent.getsockname()[1]}"


class CorruptingProxy:
    """A proxy that flips one bit in each of its first few connections.

    Attributes:
        address: The address that the proxy listens on.
        target: The address that it forwards to.
    """

    def __init__(self, target: str) -> None:
        self.address = ""
        self.target = target
        self._rng = Random(1)
        self._left = [self._rng.randrange(most) for most in reversed(UNHARMED_BYTES)]
        self._passing: set[asyncio.Task[None]] = set()

    @property
    def is_harmless(self) -> bool:
        """Whether all planned corruptions have been injected."""
        return not self._left

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the target. Override this for addresses other than TCP."""
        return await asyncio.open_connection(*parse_address(self.target))

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection until either side closes it."""
        task = asyncio.current_task()
        assert task is not None
        self._passing.add(task)
        back: asyncio.StreamWriter | None = None
        try:
            there, back = await self.connect()
            directions = [
                asyncio.ensure_future(self._carry(reader, back, damages=True)),
                asyncio.ensure_future(self._carry(there, writer, damages=False)),
            ]
            try:
                await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for way in directions:
                    way.cancel()
                await asyncio.gather(*directions, return_exceptions=True)
        except OSError, asyncio.CancelledError:
            pass  # the target is down, or ``close`` was called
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
            while passed < last and (chunk := await reader.read(CHUNK_BYTES)):
                if damages and self._left and self._left[-1] < passed + len(chunk):
                    changed = bytearray(chunk)
                    changed[max(0, self._left.pop() - passed)] ^= 1 << self._rng.randrange(8)
                    damages, chunk = False, bytes(changed)
                    last = passed + UNNOTICED_BYTES
                passed += len(chunk)
                writer.write(chunk)
                await writer.drain()

    async def close(self) -> None:
        """Close all connections."""
        passing = list(self._passing)
        for task in passing:
            task.cancel()
        await asyncio.gather(*passing, return_exceptions=True)


@asynccontextmanager
async def damaging_way(target: str) -> AsyncIterator[CorruptingProxy]:
    """Run a ``CorruptingProxy`` that forwards to ``target``."""
    way = CorruptingProxy(target)
    server = await asyncio.start_server(way.accept, "127.0.0.1", 0)
    way.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield way
    finally:
        server.close()
        await way.close()
        await server.wait_closed()

"""The process of all clients. Each public method of ``Crowd`` is a command."""

import asyncio
import contextlib
import random
import resource
import socket
import ssl
import sys
import threading
from collections.abc import Sequence
from time import monotonic

from bench.compare.overload.backends import BACKENDS, CALL_ERRORS, Etcd, Ours
from bench.compare.overload.calls import Calls
from bench.compare.remote.backends import tls_files
from bench.support.processes import Command, die_with_parent, serve_blocking

FIRST_WRITES = 11
"""After these, a client has the connections that a long-running one has."""
STARTING_CLIENTS = 4
"""How many clients make their first writes at once."""


class Crowd:
    """Clients with one caller each, like web workers. They prefer the members in equal numbers."""

    def __init__(self, system: str, certificates: str, addresses: Sequence[str]) -> None:
        self._backend = BACKENDS[system]
        self._certificates = certificates
        self._addresses = addresses
        self._clients: list[Ours | Etcd] = []
        self._callers: list[asyncio.Task[None]] = []
        self._calls = Calls([], [])

    async def master(self, command: Command) -> int | None:
        """Return the index of the master's address."""
        for index, address in enumerate(self._addresses):
            async with self._backend([address], self._certificates) as client:
                if await client.leads():
                    return index
        return None

    async def connect(self, command: Command) -> None:
        """Add ``count`` clients."""
        starting = asyncio.Semaphore(STARTING_CLIENTS)

        async def start(number: int) -> None:
            first = number % len(self._addresses)
            addresses = [*self._addresses[first:], *self._addresses[:first]]
            async with starting:
                client = await self._backend(addresses, self._certificates).__aenter__()
                self._clients.append(client)
                for _ in range(FIRST_WRITES):
                    await client.write()

        await asyncio.gather(*map(start, range(command.count)))

    async def write(self, command: Command) -> None:
        """Make ``count`` writes with the first client, one at a time."""
        for _ in range(command.count):
            await self._clients[0].write()

    async def shake_hands(self, command: Command) -> None:
        """Open and close ``count`` TLS connections to the first member, one at a time."""
        files = tls_files(self._certificates)
        context = ssl.create_default_context(cafile=files["authority"])
        context.load_cert_chain(files["certificate"], files["key"])
        host, _, port = self._addresses[0].partition(":")
        for _ in range(command.count):
            plain = socket.create_connection((host, int(port)))
            with (
                context.wrap_socket(plain, server_hostname=host) as connection,
                contextlib.suppress(OSError),  # the member may close without a TLS alert
            ):
                connection.unwrap().close()  # waits until the member has done its part

    async def offer(self, command: Command) -> None:
        """Make each client write from now on, on average every ``seconds``."""
        self._callers = [
            asyncio.create_task(self._keep_writing(client, command.seconds, random.Random(number)))
            for number, client in enumerate(self._clients)
        ]

    async def calls(self, command: Command) -> Calls:
        """Return all calls that have ended since ``offer``."""
        for caller in self._callers:
            if caller.done():
                caller.result()  # raises its unexpected error
        return Calls(self._calls.succeeded[:], self._calls.failed[:])

    async def _keep_writing(self, client: Ours | Etcd, gap: float, rng: random.Random) -> None:
        await asyncio.sleep(rng.uniform(0, gap))
        while True:
            due = monotonic() + gap * rng.uniform(0.5, 1.5)
            try:
                await client.write()
            except CALL_ERRORS:
                self._calls.failed.append(monotonic())
            else:
                self._calls.succeeded.append(monotonic())
            await asyncio.sleep(due - monotonic())


def main() -> None:
    die_with_parent()
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    crowd = Crowd(sys.argv[2], sys.argv[3], sys.argv[4:])
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def execute(command: Command) -> object:
        return asyncio.run_coroutine_threadsafe(getattr(crowd, command.do)(command), loop).result()

    serve_blocking(execute)


if __name__ == "__main__":
    main()

"""One member of the stage ``disk_waits``.

Its arguments are ``PARENT DIRECTORY ID ADDRESS RELEASE``. It stops cleanly when its input closes.
"""

import asyncio
import contextlib
import logging
import sys
from typing import Any

from bench.engine.cluster.child import serve
from bench.large_state.disk.run import PATIENCE_SECONDS
from bench.support.processes import Command, die_with_parent
from clusterconsensus import Member, Participant
from clusterconsensus.transport.http import HttpTransport
from examples.sqlite_ledger import Ledger, balance


class EditedLedger(Ledger):
    """The next release, which adds a query and declares no new version."""

    def query(self, question: Any) -> Any:
        return "pong" if question == ["ping"] else super().query(question)


class Host:
    """A member whose start runs in the background, so that a stop can interrupt it."""

    def __init__(self, directory: str, name: str, address: str, release: str) -> None:
        self._ledger = EditedLedger() if release == "edited" else Ledger()
        self._member = Participant(
            cluster="ledger",
            member=Member(name, address),
            state=self._ledger,
            directory=directory,
            transport=HttpTransport(address),
        )
        self._starting: asyncio.Future[None] = asyncio.Future()

    async def handle(self, command: Command) -> object:
        """Execute a command, and return its result."""
        match command.do:
            case "start":
                self._starting = asyncio.create_task(self._start(command))
            case "balance":
                await self._starting
                return await self._member.read(
                    lambda ledger: balance(ledger.db, "bob"), timeout=PATIENCE_SECONDS
                )
            case "is_master":
                return self._member.is_master
            case "corrupt":
                self._ledger.db.execute("UPDATE accounts SET cents = -1 WHERE name = 'bob'")
            case _:
                raise ValueError(command.do)
        return None

    async def _start(self, command: Command) -> None:
        await self._member.start()
        if command.path:
            with await asyncio.to_thread(open, command.path, "rb") as file:
                await self._member.init_master(file)
        if command.ports:
            await self._member.join(f"127.0.0.1:{command.ports[0]}", timeout=PATIENCE_SECONDS)

    async def aclose(self) -> None:
        """Stop as the example does after SIGTERM."""
        self._starting.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._starting
        await self._member.aclose()


async def main() -> None:
    async with contextlib.aclosing(Host(*sys.argv[2:])) as host:
        await serve(host.handle)


if __name__ == "__main__":
    die_with_parent()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    asyncio.run(main())

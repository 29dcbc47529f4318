"""Lost responses from a real member never cause a change to be applied twice, even if the session
ends in the meantime (X6).
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from clusterconsensus import OutcomeUnknownError, SessionExpiredError
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.transport.address import parse_address
from tests.participant.helpers import cluster, error_of, run
from tests.support.patience import until


class Line:
    """A proxy between clients and members. It drops the response to a request that contains
    ``lost``."""

    def __init__(self, address: str, lost: bytes) -> None:
        self._to = parse_address(address)
        self._lost: bytes | None = lost
        self.address = ""

    def heal(self) -> None:
        """Lose nothing more."""
        self._lost = None

    async def carry(self, asked: asyncio.StreamReader, answer: asyncio.StreamWriter) -> None:
        reader, writer = await asyncio.open_connection(*self._to)
        deaf = False

        async def back() -> None:
            while data := await reader.read(65_536):
                if not deaf:
                    answer.write(data)

        answering = asyncio.create_task(back())
        try:
            with suppress(ConnectionError):
                while data := await asked.read(65_536):
                    deaf = deaf or (self._lost is not None and self._lost in data)
                    writer.write(data)
        finally:
            answering.cancel()
            writer.close()
            answer.close()


@asynccontextmanager
async def line(address: Any, lost: bytes) -> AsyncIterator[Line]:
    made = Line(str(address), lost)
    async with await asyncio.start_server(made.carry, "127.0.0.1", 0) as server:
        made.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield made


def test_retry_after_lost_response_returns_original_result(tmp_path: Path) -> None:
    async def main() -> None:
        async with (
            cluster(tmp_path, "a") as held,
            Admin(held["a"], address="127.0.0.1:0") as admin,
            line(admin.address, b"slow") as bad,
            Client(bad.address, "shop") as client,
        ):
            error = await error_of(client.submit(["slow", 1], timeout=0.5))
            assert isinstance(error, OutcomeUnknownError)
            bad.heal()
            assert await client.retry(error) == 1
            assert held["a"].state.items == {"slow": 1}

    run(main())


def test_a_change_is_not_applied_again_in_a_later_session(tmp_path: Path) -> None:
    """Its session ends while its answer is on the way, and the client opens another one."""

    async def main() -> None:
        async with (
            cluster(tmp_path, "a") as held,
            Admin(held["a"], address="127.0.0.1:0") as admin,
            line(admin.address, b"slow") as bad,
            Client(bad.address, "shop", name="till") as client,
        ):
            items = held["a"].state.items
            assert await client.submit(["x", 1]) == 1
            slow = asyncio.create_task(client.submit(["slow", 1], timeout=1.0))
            await until(lambda: items.get("slow"))
            await held["a"].open_session("till")  # another client with the same name
            assert await client.submit(["x", 1]) == 2
            error = await error_of(slow)
            assert isinstance(error, OutcomeUnknownError)
            bad.heal()
            assert isinstance(await error_of(client.retry(error)), SessionExpiredError)
            assert await client.submit(["x", 1]) == 3
            assert items == {"x": 3, "slow": 1}

    run(main())

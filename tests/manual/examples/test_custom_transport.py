"""The custom transport example passes the transport conformance suite."""

import asyncio
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from clusterconsensus.testing import TransportSuite
from clusterconsensus.testing.proxies import CorruptingProxy
from tests.harness.processes import ROOT

EXAMPLES = ROOT / "examples"
sys.path.append(str(EXAMPLES))

from custom_transport import UnixTransport  # noqa: E402


class UnixWay(CorruptingProxy):
    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_unix_connection(self.target)


@pytest.mark.slow
class TestUnixTransport(TransportSuite):
    directory: Path

    @pytest.fixture(autouse=True)
    def _directory(self) -> Iterator[None]:
        # Not pytest's: the path of a socket has at most 107 characters.
        self.directory = Path(tempfile.mkdtemp(prefix="unix-", dir="/tmp"))
        yield
        shutil.rmtree(self.directory)

    def make(self, address: str, member_id: str) -> UnixTransport:
        return UnixTransport(self.directory, address)

    @asynccontextmanager
    async def damaging_way(self, target: str) -> AsyncIterator[CorruptingProxy]:
        way = UnixWay(str(self.directory / target))
        way.address = "way"
        server = await asyncio.start_unix_server(way.accept, self.directory / way.address)
        try:
            yield way
        finally:
            server.close()
            await way.close()
            await server.wait_closed()

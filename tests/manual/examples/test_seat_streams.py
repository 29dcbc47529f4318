"""``examples/seat_service.py`` with an event stream for each of 2,000 browsers."""

import asyncio
import contextlib
import json
import sys

import pytest

from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process
from tests.harness.waiting import until
from tests.harness.web import fetch
from tests.manual.examples.programs import Client
from tests.participant.environments import environment
from tests.support.patience import PATIENCE

resource = pytest.importorskip("resource")

STREAMS = 2000
SEATS = 20
BATCH = 50
REQUEST = b"GET /seats/%d/changes HTTP/1.1\r\nHost: seats\r\n\r\n"


@pytest.fixture
def many_files():
    """Raise the limit of open files, which the server inherits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * STREAMS), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def next_customer(reader):
    async with asyncio.timeout(PATIENCE):
        await reader.readuntil(b"data: ")
        return json.loads(await reader.readline())["customer"]


@pytest.mark.slow
def test_each_of_2000_streams_gets_the_owner_of_its_seat(tmp_path, many_files):
    async def main(port):
        seats = [number % SEATS + 1 for number in range(STREAMS)]
        readers = []
        with contextlib.ExitStack() as stack:
            for start in range(0, STREAMS, BATCH):
                for seat in seats[start : start + BATCH]:
                    reader, writer = await asyncio.open_connection("127.0.0.1", port)
                    stack.callback(writer.close)  # also keeps it, or its finalizer would close it
                    writer.write(REQUEST % seat)
                    readers.append(reader)
                assert [await next_customer(each) for each in readers[start:]] == [None] * BATCH
            for seat in range(1, SEATS + 1):
                status, _ = await asyncio.to_thread(Client(port), "PUT", f"/holds/{seat}/c{seat}")
                assert status == 200
            assert [await next_customer(each) for each in readers] == [f"c{n}" for n in seats]

    variables = environment(cluster="seats", directory=tmp_path / "data")
    variables["HOLD_SECONDS"] = "3600"
    with Ports() as ports:
        address = ports.take()
        port = address.rpartition(":")[2]
        command = [sys.executable, "-m", "uvicorn", "seat_service:app", "--port", port]
        with Process([*command, "--app-dir", ROOT / "examples"], tmp_path / "log", env=variables):
            until(lambda: fetch(f"http://{address}/seats/1"), pause=0.1)
            asyncio.run(main(int(port)))

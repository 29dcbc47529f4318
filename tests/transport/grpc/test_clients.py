"""The manual's gRPC client, run in another process with nothing but ``clients.proto``."""

import asyncio
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from clusterconsensus import Participant
from clusterconsensus.transport import grpc as package
from tests.harness.async_processes import async_process
from tests.manual.pages import Page
from tests.support.documents import example
from tests.transport.grpc.helpers import QUICK, member
from tests.transport.helpers import run

PACKAGE = Path(package.__file__).parent
ALONE = '\nassert not any(name.startswith("clusterconsensus") for name in sys.modules)\n'


async def call(*arguments: str, directory: Path) -> str:
    """Run Python in a directory and return its output."""
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
    async with async_process([sys.executable, *arguments], cwd=directory, **pipes) as process:
        out, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return out.decode()


@pytest.mark.slow
def test_documented_client_works_with_only_the_proto_file(tmp_path: Path) -> None:
    client = tmp_path / "client"
    client.mkdir()
    (client / "till.py").write_text(example("grpc/till-py") + ALONE)

    http = Page("http", None)
    http.execute(example("http/class-stock").partition("async def main")[0])
    members = {name: member(name).address for name in "abc"}

    async def main() -> None:
        async with AsyncExitStack() as stack:
            for name, address in members.items():
                shop = Participant(
                    cluster="shop",
                    member=name,
                    members=members,
                    state=http["Stock"](),
                    directory=tmp_path / name,
                    transport=package.GrpcTransport(address),
                    settings=QUICK,
                )
                await stack.enter_async_context(shop)
            await shop.wait_for_master()
            generate = [
                "-m",
                "grpc_tools.protoc",
                f"-I{PACKAGE}",
                "--python_out=.",
                "--grpc_python_out=.",
            ]
            await call(*generate, "clients.proto", directory=client)
            # Start with a follower, which relays requests.
            addresses = ",".join(members[name] for name in "bca")
            assert (await call("till.py", addresses, directory=client)).splitlines() == [
                "5: 5 left",
                "20: 25 left",
                "-100: refused: only 25 of apple are left",
                "25",
                "INVALID_ARGUMENT invalid_change",
            ]

    run(main())

"""The manual's gRPC client, run in another process with nothing but ``clients.proto``."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path

from clusterconsensus.transport import grpc as package
from tests.grpc.helpers import bank
from tests.transport.helpers import run

PACKAGE = Path(package.__file__).parent
PAGE = Path(__file__).resolve().parents[2] / "docs" / "grpc.md"
PROGRAM = re.compile(r'^```python\n("""Usage: till.*?)^```$', re.MULTILINE | re.DOTALL)
ALONE = '\nassert not any(name.startswith("clusterconsensus") for name in sys.modules)\n'


async def call(*arguments: str, directory: Path) -> str:
    """Run Python in a directory and return its output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *arguments,
        cwd=directory,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return out.decode()


def test_documented_client_works_with_only_the_proto_file(tmp_path: Path) -> None:
    found = PROGRAM.search(PAGE.read_text())
    assert found is not None
    client = tmp_path / "client"
    client.mkdir()
    (client / "till.py").write_text(found[1] + ALONE)

    async def main() -> None:
        async with bank(tmp_path, "abc") as members:
            generate = [
                "-m",
                "grpc_tools.protoc",
                f"-I{PACKAGE}",
                "--python_out=.",
                "--grpc_python_out=.",
            ]
            await call(*generate, "clients.proto", directory=client)
            # Start with a follower, which relays requests.
            addresses = ",".join(members[name].member.address for name in "bca")
            assert (await call("till.py", addresses, directory=client)).splitlines() == [
                "5: ann has 5",
                "20: ann has 25",
                "-100: refused: ann has too little",
                "25",
                "INVALID_ARGUMENT invalid_change",
            ]

    run(main())

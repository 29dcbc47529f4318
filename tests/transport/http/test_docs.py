"""The programs in ``docs/reference/http.md`` and its commands work as documented."""

import os
import re
from pathlib import Path

import pytest

from tests.harness.commands import run_process
from tests.support.documents import example, examples
from tests.support.patience import PATIENCE
from tests.transport.certificates import names_of, write
from tests.transport.helpers import free_port
from tests.transport.http.helpers import running

MARK = "-- the next command --"
TLS = (
    'HttpTransport(address, tls=Tls(certificate="member-a.pem", key="member-a.key", '
    'authority="authority.pem"))'
)


def commands(*, secured: bool) -> list[tuple[str, str]]:
    """Each command with what it prints, of the blocks that are with or without TLS."""
    found: list[tuple[str, str]] = []
    for block in examples("http", "console").values():
        if ("https:" in block) is secured:
            for one in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
                command, _, said = one.partition("\n")
                while command.endswith("\\") or command.count("'") % 2:
                    line, _, said = said.partition("\n")
                    command += f"\n{line}"
                found.append((command, said.strip()))
    return found


def ask_all(directory: Path, address: str, asked: list[tuple[str, str]]) -> None:
    """Run commands in one shell, and compare; ``...`` stands for anything."""
    script = f"\necho '{MARK}'\n".join(command for command, _ in asked)
    run = run_process(
        ["bash", "-O", "expand_aliases", "-c", script.replace("127.0.0.1:8001", address)],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    answers = run.stdout.split(MARK)
    assert len(answers) == len(asked), run.stderr
    for (command, expected), answer in zip(asked, answers, strict=True):
        parts = expected.replace("127.0.0.1:8001", address).split("...")
        pattern = ".*".join(map(re.escape, parts))
        assert re.fullmatch(pattern, answer.strip(), re.DOTALL), f"{command}\n{answer}"


@pytest.mark.slow
@pytest.mark.needs("curl")
def test_documented_programs_and_commands_work(tmp_path: Path) -> None:
    port = free_port()
    address = f"127.0.0.1:{port}"
    program = example("http/class-stock")
    program = program.replace("127.0.0.1:8001", address)
    (tmp_path / "stock.py").write_text(program)
    with running(tmp_path, port, "stock.py"):
        ask_all(tmp_path, address, commands(secured=False))

    for name, names in (
        ("member-a", names_of("a")),
        ("reader", ["read.client.clusterconsensus.internal"]),
    ):
        tls = write(tmp_path / "certificates", names)
        for path, file in (
            (tls.certificate, f"{name}.pem"),
            (tls.key, f"{name}.key"),
            (tls.authority, "authority.pem"),
        ):
            os.replace(path, tmp_path / file)
    assert "".join(TLS.split()) in "".join(example("http/tls").split())
    later = program.replace("HttpTransport(address)", TLS).replace(
        "import Participant", "import Participant, Tls"
    )
    (tmp_path / "secured.py").write_text(later)
    with running(tmp_path, port, "secured.py"):
        ask_all(tmp_path, address, commands(secured=True))

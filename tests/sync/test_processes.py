"""A blocking participant whose process forks, or exits without closing it."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.processes import ROOT, Process
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE
from tests.sync.child import make


@pytest.fixture
def ports() -> Iterator[Ports]:
    held = Ports()
    yield held
    held.close()


def start(what: str, base: Path, *addresses: str) -> Process:
    return Process(
        [sys.executable, "-m", "tests.sync.child", what, str(base), *addresses],
        is_group=True,
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
def test_forked_child_cannot_use_parents_participant_or_sockets(
    tmp_path: Path, ports: Ports
) -> None:
    a, b = ports.take(), ports.take()
    with start("forks", tmp_path, a, b) as process:
        assert process.stdout is not None
        said: list[str] = []
        while "child" not in said or not any(line.startswith("parent") for line in said):
            said.append(process.stdout.readline().strip())  # they speak at the same time
            print(said[-1])  # pytest shows it if the test fails
            assert said[-1], said
        assert process.wait(PATIENCE) < 0
        said.remove("parent 2")
        assert said == [
            "founded 1",
            "sockets True",
            *["closed True"] * 6,
            "sockets False",
            "own 5",
            "child",
        ]
        # The child still lives, and is not in the way.
        with make(tmp_path, "a", a) as again, make(tmp_path, "b", b):
            assert again.read(lambda book: book.items["x"]) == 2
        rest, _ = process.communicate(timeout=PATIENCE)
    assert rest == "ends\n"


@pytest.mark.slow
def test_exit_without_close_loses_no_writes(tmp_path: Path, ports: Ports) -> None:
    address = ports.take()
    with start("ends", tmp_path, address) as process:
        said, complaints = process.communicate(timeout=PATIENCE)
    assert (process.returncode, said, complaints) == (0, "founded 1\nends\n", "")
    with make(tmp_path, "a", address) as again:
        assert again.read(lambda book: book.items["x"]) == 1

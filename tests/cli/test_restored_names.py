"""Without a given name, a restored cluster gets the one with which its program starts."""

import io
import json
import shutil

import pytest

from clusterconsensus import Machine, Participant
from clusterconsensus.cli import main
from clusterconsensus.store import Store
from clusterconsensus.store.replicated.snapshot import has_store_header
from tests.harness.ports import Ports
from tests.participant.helpers import FAST, run


class Lobby(Machine):
    joins: int = 0

    def join(self) -> int:
        self.joins += 1
        return self.joins


@pytest.fixture
def address():
    ports = Ports()
    yield ports.take()
    ports.close()


async def join(kind, cluster, directory, address, copy_to=None):
    """Return the count after a call. A copy of the running member's files has no snapshot."""
    options = {"cluster": cluster, "member": "a", "members": {"a": address}, "settings": FAST}
    if kind == "store":
        member = Store(directory=directory, **options)
    else:
        member = Participant(state=Lobby(), directory=directory, **options)
    async with member:
        count = await (
            member.counter("joins").add() if kind == "store" else member.call(Lobby.join)
        )
        if copy_to is not None:
            shutil.copytree(directory, copy_to, ignore=shutil.ignore_patterns("snap*", "*.tmp"))
        return count


@pytest.mark.slow
@pytest.mark.parametrize("command", ["restore", "recover"])
@pytest.mark.parametrize("source", ["stopped", "killed"])
@pytest.mark.parametrize(("kind", "expected"), [("class", "lobby"), ("store", "store")])
def test_program_starts_under_the_default_name(
    kind, expected, source, command, address, tmp_path, monkeypatch, capsys
):
    run(join(kind, "lobby", tmp_path / "stopped", address, copy_to=tmp_path / "killed"))
    old = str(tmp_path / source)
    arguments = ["recover", "--accept-loss", old]
    if command == "restore":
        assert main(["snapshot", "save", old, str(tmp_path / "backup")]) == 0
        arguments = ["snapshot", "restore", str(tmp_path / "backup")]
    capsys.readouterr()
    monkeypatch.setenv("CLUSTERCONSENSUS_NAME", "a")
    monkeypatch.setenv("CLUSTERCONSENSUS_MEMBERS", f"a={address}")
    assert main([*arguments, str(tmp_path / "new"), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report.get("made", report)["cluster"] == expected
    # The backup of a running member may lack its last call.
    assert run(join(kind, expected, tmp_path / "new", address)) in (2, 1 + (source == "stopped"))


@pytest.mark.parametrize(
    "state",
    [b"", b"{}", b'{"joins": 1}', b"\0\0\0\0\x94", b"\0\0\0\5\x94\1\2\3\4", b"\xff" * 4 + b"\x94"],
)
def test_snapshot_of_another_state_is_not_taken_for_a_store(state):
    assert not has_store_header(io.BytesIO(state))

"""A ``STATE`` that is mistyped or missing is named as the cause, and spoils no directory."""

import io
import logging
from unittest.mock import Mock

import pytest

from clusterconsensus import SettingsError, sync
from clusterconsensus.cli import main
from clusterconsensus.store import Store
from clusterconsensus.store.member.state import StoreState
from tests.harness.processes import ROOT
from tests.participant.environments import Till, variables
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served, command

STORE = {"cluster": "shop"}
CLASS = {"cluster": "shop", "state": "tests.participant.environments:Till"}


@pytest.fixture
def member(tmp_path, monkeypatch):
    """The variables of a member without a directory yet, which starts beside ``till.py``."""
    (tmp_path / "till.py").write_text("raise SystemExit")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(logging, "basicConfig", Mock())
    return {"name": "a", "members": "a=127.0.0.1:1", "directory": tmp_path / "a"}


@pytest.mark.parametrize("cluster", ["store", "shop"])
@pytest.mark.parametrize("state", ["till.Till", "till.py", "Till", "production"])
def test_mistyped_class_creates_no_store(state, cluster, member, capsys):
    with variables(**member, state=state, cluster=cluster):
        with pytest.raises(SettingsError, match="CLUSTERCONSENSUS_STATE"):
            Store.from_env()
        assert main(["serve"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "CLUSTERCONSENSUS_STATE" in line
    assert "write module:Class" in line
    assert not member["directory"].exists()


@pytest.mark.parametrize("data", [b"", b"41", b'{"sold": 41}', b"\0\0\0\1\x94", bytes(100)])
def test_store_names_the_option_for_data_of_another_state(data):
    with pytest.raises(ValueError, match=r"not a store's.*--state module:Class"):
        StoreState().install(io.BytesIO(data))


@pytest.mark.slow
def test_restored_backup_of_a_class_asks_for_the_option_and_then_starts(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    backup = str(tmp_path / "backup.snap")
    with Served(tmp_path, "a", options={"a": CLASS}) as members:
        with sync.Client(members.clients["a"], "shop", timeout=PATIENCE) as client:
            client.call(Till.sell, 41)
        assert members.command("snapshot", "save", backup).returncode == 0
        members.stop("a")
        members.directories["a"] = tmp_path / "restored"
        address = members.addresses["a"]
        given = {"name": "a", "members": f"a={address}", "directory": tmp_path / "restored"}
        with variables(**given, cluster="shop", client=members.clients["a"]):
            assert main(["snapshot", "restore", backup]) == 0
            ended = command("serve")
        assert ended.returncode == 1
        assert "--state" in ended.stderr.splitlines()[-1]
        assert "truncated" not in ended.stderr
        members.start("a")
        with sync.Client(members.clients["a"], "shop", timeout=PATIENCE) as client:
            assert client.call(Till.sell, 1) == 42


@pytest.mark.slow
def test_host_without_the_option_is_told_so_and_keeps_its_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    options = {"a": CLASS, "b": STORE}
    with Served(tmp_path, "ab", options=options) as members:
        members.until("b", lambda view: "--state module:Class" in str(view.findings))
        members.stop("b")
        options["b"] = CLASS
        members.start("b")
        with sync.Client(members.clients["b"], "shop", timeout=PATIENCE) as client:
            assert client.call(Till.sell, 2) == 2
        members.until("b", lambda view: view.findings and "repaired" not in str(view.findings))


@pytest.mark.slow
def test_host_that_has_not_joined_yet_can_still_get_the_option(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    options = {"b": STORE}
    members = Served(tmp_path, "ab", options=options)
    members.names = ["b"]
    with members:
        members.stop("b")
        options["b"] = CLASS
        members.start("b")


@pytest.mark.slow
def test_commands_of_a_store_say_that_the_cluster_runs_a_class(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    with Served(tmp_path, "a", options={"a": CLASS}) as members:
        for words in ("kv get a", "kv put a b", "lock a -- true"):
            assert "cluster 'shop' runs a class" in members.command(*words.split()).stderr

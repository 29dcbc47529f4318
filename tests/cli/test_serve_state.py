"""``serve --state`` runs a class, a custom state or a state on disk instead of a store."""

import logging
import sys
from types import ModuleType
from unittest.mock import Mock

import pytest

from clusterconsensus import ConsensusError, sync
from clusterconsensus.cli import main
from tests.harness.processes import ROOT
from tests.participant.environments import Till, contents, variables
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served, command

TILL = "tests.participant.environments:Till"


def served(base, state):
    return Served(base, "a", options={"a": {"cluster": "shop", "state": state}})


@pytest.fixture(autouse=True)
def in_the_repository(monkeypatch):
    monkeypatch.chdir(ROOT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "add_two"),
    [
        (TILL, lambda client: client.call(Till.sell, 2)),
        ("tests.participant.helpers:Book", lambda client: client.submit(["apples", 2])),
        ("tests.runtime.disk_state.states:Ledger", lambda client: client.submit(2)),
    ],
    ids=["machine", "custom", "disk"],
)
def test_state_is_served_and_survives_a_stop_and_a_kill(state, add_two, tmp_path):
    with (
        served(tmp_path, state) as members,
        variables(cluster="shop", directory=tmp_path / "a"),
        sync.Client.from_env(timeout=PATIENCE) as client,
    ):
        assert add_two(client) == 2
        for total, end in ((4, members.stop), (6, members.kill)):
            end("a")
            members.start("a")
            assert add_two(client) == total
        assert members.command("status").stdout.startswith("shop:")


@pytest.mark.slow
def test_variable_that_names_no_class_is_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(logging, "basicConfig", Mock())
    with variables(name="a", members="a=127.0.0.1:1", directory=tmp_path / "a", state="production"):
        assert main(["serve"]) == 2
    assert "is 'production': write module:Class, or unset it" in capsys.readouterr().err
    assert not (tmp_path / "a").exists()


def test_empty_state_option_is_refused(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["serve", "--state="])
    assert "--state: must not be empty" in capsys.readouterr().err


@pytest.mark.slow
def test_failed_state_ends_the_process_with_status_1(tmp_path):
    with served(tmp_path, "tests.participant.environments:Failing") as members:
        with sync.Client(members.clients["a"], "shop", timeout=3) as client:
            with pytest.raises(ConsensusError):
                client.submit("word")
            assert members.processes["a"].wait(PATIENCE) == 1
        members.kill("a")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "other", "kind"),
    [({}, ["--state", TILL], "store"), ({"state": TILL}, [], "class")],
)
def test_directory_of_the_other_kind_is_refused_before_writing(owner, other, kind, tmp_path):
    with Served(tmp_path, "a", options={"a": {"cluster": "shop", **owner}}) as members:
        assert members.command("master", "show").returncode == 0  # so the log is not empty
        members.stop("a")
        before = contents(tmp_path)
        member = ["--name=a", f"--members=a={members.addresses['a']}", "--cluster=shop"]
        ended = command("serve", *member, f"--directory={tmp_path / 'a'}", *other)
        assert (ended.returncode, ended.stderr.count("\n")) == (2, 1)
        assert f"belongs to a {kind}" in ended.stderr
        assert contents(tmp_path) == before
        members.start("a")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([f"--state={TILL}", "--cluster=store"], "set --cluster"),
        ([f"--state={TILL}", "--quota=1GiB"], "--quota applies only to a store"),
        ([f"--state={TILL}", "--etcd=127.0.0.1:1"], "--etcd applies only to a store"),
        (["--state=till"], "write module:Class"),
        (["--state=till.Till"], "write module:Class"),
        (["--state=till.py:Till"], "names a file: write package.module:Factory, without .py"),
        (["--state=absent.py:Till"], "names a file"),
        (["--state=./till.py:Till"], "write package.module:Factory"),
        (["--state=/srv/shop/till.py:Till"], "write package.module:Factory"),
        (["--state=shop\\till:Till"], "write package.module:Factory"),
        (["--state=till:Till()"], "write package.module:Factory"),
        (["--state=till::Till"], "write package.module:Factory"),
        (["--state=till: Till"], "write package.module:Factory"),
        (["--state=.till:Till"], "importing '.till' raised TypeError"),
        (["--state=absent_module:Till"], "module 'absent_module' for"),
        (["--state=json:Till"], "has no attribute 'Till'"),
        (["--state=json:loads"], "it must work without arguments"),
        (["--state=builtins:dict"], "without the method apply"),
        (["--state=raising_module:Till"], "raised ValueError: first"),
        (["--state=unparsable_module:Till"], "raised SyntaxError"),
    ],
)
def test_wrong_option_gets_one_line_and_creates_nothing(
    options, message, tmp_path, monkeypatch, capsys
):
    (tmp_path / "raising_module.py").write_text("raise ValueError('first\\nsecond')")
    (tmp_path / "unparsable_module.py").write_text("class")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "till", ModuleType("till"))
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    monkeypatch.setattr(logging, "basicConfig", Mock())
    with variables(name="a", members="a=127.0.0.1:1", directory=tmp_path / "a", cluster="shop"):
        assert main(["serve", *options]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
    assert not (tmp_path / "a").exists()

"""An unset shell variable must neither widen nor redirect a command."""

import argparse
import shlex

import pytest

from clusterconsensus.cli import main
from clusterconsensus.cli.main import build_parser
from tests.sync.helpers import served

ACCEPTED = {
    # The empty text is a value here.
    "value",
    "arguments",
    "program",
    "cursor",
    # The commands check these.
    "named",
    "method",
    "status",
    "queue",
    "cron",
    "timezone",
    "faults",
}


def actions_of(parser):
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                yield from actions_of(each)
        elif action.nargs != 0 and not action.choices:
            yield parser.prog, action


def accepts_empty(action):
    try:
        (action.type or str)("")
    except argparse.ArgumentTypeError:
        return False
    return True


def test_every_argument_refuses_an_empty_value_or_is_listed():
    found = {
        (command.partition(" ")[2], action.dest)
        for command, action in actions_of(build_parser())
        if accepts_empty(action) and action.dest not in ACCEPTED
    }
    assert found == {("history calls", "state"), ("history state", "state")}  # selects no class


@pytest.mark.essential
@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("kv delete --prefix ''", "use --all"),
        ("kv delete --prefix", "use --all"),
        ("kv delete --prefix a --all", "takes no KEY"),
        ("kv watch ''", "add --prefix"),
        ("kv put a b --address ''", "--address: must not be empty"),
        ("kv put a b --address ' ,'", "--address: must be HOST:PORT"),
        ("store requeue mail ''", "ID: must not be empty"),
        ("store clear ''", "QUEUE: must not be empty"),
        ("lock '' -- true", "NAME: must not be empty"),
    ],
)
def test_empty_value_is_refused_before_connecting(line, remedy, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(shlex.split(line))
    assert remedy in capsys.readouterr().err


def test_empty_address_variable_does_not_select_the_local_member(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("CLUSTERCONSENSUS_ADDRESS", "")
    assert main(["kv", "put", "a", "b"]) == 2
    assert "CLUSTERCONSENSUS_ADDRESS is empty" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("selection", [["--all"], ["--prefix", "", "--all"]])
def test_all_deletes_every_key(tmp_path, selection):
    with served(tmp_path) as (store, address):
        assert main(["kv", "put", "a", "", "--address", address]) == 0
        store.counter("b").add()
        assert main(["kv", "delete", *selection, "--address", address]) == 0
        assert not store.range().kvs

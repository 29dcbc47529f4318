"""Paths are made absolute, so that they do not depend on the working directory."""

from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from clusterconsensus import Participant, sync
from clusterconsensus.errors import SettingsError
from clusterconsensus.store import Store
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.util.paths import settled
from tests.participant.helpers import Ports


def test_relative_path_is_made_absolute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert settled("data", "it") == str(tmp_path / "data")
    assert settled(Path("../data"), "it") == f"{tmp_path}/../data"
    assert settled("/data", "it") == "/data"


def test_empty_or_unresolvable_path_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(SettingsError, match="the path of it is an empty string"):
        settled("", "it")
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(SettingsError, match="'data', is relative, and the working directory"):
        settled("data", "it")
    assert settled("/data", "it") == "/data"
    monkeypatch.chdir(tmp_path)


def test_tilde_is_the_home_directory_unless_the_literal_path_holds_data(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ada")
    assert settled("~/data", "it") == "/home/ada/data"
    literal = tmp_path / "~" / "data"
    literal.mkdir(parents=True)
    assert settled(Path("~/data"), "it") == "/home/ada/data"
    assert not caplog.text
    (literal / "identity").touch()
    assert settled("~/data", "it") == str(literal)
    assert settled("~/data/identity", "it") == str(literal / "identity")
    assert "already holds data" in caplog.text


def participant(kind):
    return lambda name, **options: kind(cluster="c", member=name, state=StoreState(), **options)


@pytest.mark.costly(5)
@pytest.mark.parametrize(
    "create",
    [
        participant(Participant),
        participant(sync.Participant),
        Store,
        sync.Store,
        partial(Store, shared=True),
        lambda *arguments, **options: sync.Store(*arguments, shared=True, **options).close(),
    ],
)
def test_only_a_relative_or_unexpanded_directory_without_data_causes_one_warning(
    create, tmp_path, monkeypatch, caplog
):
    def warnings(directory, text="is relative"):
        caplog.clear()
        create("a", members=members, directory=directory)
        return sum(text in line for line in caplog.messages)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    with closing(Ports()) as ports:
        members = {"a": ports.take()}
        with sync.Store("a", members=members, directory=tmp_path / "used"):
            (tmp_path / "empty").mkdir()
        paths = (Path("new"), "empty", "used", "~/home", tmp_path / "absolute")
        assert [warnings(each) for each in paths] == [1, 1, 0, 0, 0]
        (tmp_path / "used").rename(tmp_path / "$USED")
        paths = ("$HOME/data", tmp_path / "${USER}", "$USED", tmp_path / "5$")
        assert [warnings(each, "not expanded") for each in paths] == [1, 1, 0, 0]

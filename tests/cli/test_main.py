"""The command-line entry point: usage errors, help and missing optional packages."""

import io
import json
import os
import sys
from pathlib import Path

import pytest

from clusterconsensus import __version__
from clusterconsensus.cli import demo, main
from clusterconsensus.cli.commands import call
from clusterconsensus.cli.output import print_json
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["demo", "--members", "0"], "--members: must be a whole number from 1 to 9, not '0'"),
        (["demo", "--members", "10"], "--members: must be a whole number from 1 to 9, not '10'"),
        (["demo", "--members", "2.5"], "from 1 to 9, not '2.5'"),
        (["demo", "--seconds", "-1"], "--seconds: must be a number of seconds from 3 to 600"),
        (["demo", "--seconds", "nan"], "not 'nan'"),
        (["demo", "--seconds", "inf"], "not 'inf'"),
        (["demo", "--seconds", "soon"], "not 'soon'"),
        (["demo", "--seed", "-1"], "--seed: must be a whole number from 0"),
        (["demo", "--sec", "5"], "unrecognized arguments: --sec"),
        (["simulate", "--seed", "-1"], "--seed: must be a whole number from 0"),
        (["simulate", "--see", "5"], "unrecognized arguments: --see"),
        (["explore", "--states", "many"], "--states: must be a whole number from 1"),
        (["dance"], "invalid choice: 'dance'"),
        ([], "COMMAND"),
    ],
)
def test_invalid_option_prints_one_error_line(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(arguments)
    assert exit_info.value.code == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert words in output.err
    assert output.err.count("\n") == 1
    assert output.err.startswith("clusterconsensus")


def test_version_flag_prints_package_version(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["--version"])
    assert exit_info.value.code == 0
    assert capsys.readouterr().out == f"clusterconsensus {__version__}\n"


def test_unsafe_test_flag_is_hidden_from_help(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["demo", "--help"])
    help_text = capsys.readouterr().out
    assert "--members" in help_text
    assert "unsafe" not in help_text


@pytest.mark.slow
def test_simulate_works_without_rich(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "rich"]:
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.setitem(sys.modules, "rich", None)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    assert main(["simulate", "--seeds", "1", "--seconds", "1", "--jobs", "1"]) == 0
    assert "1 seed in " in capsys.readouterr().out


@pytest.mark.parametrize("command", ["simulate", "explore"])
def test_help_lists_exit_codes(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main([command, "--help"])
    assert exit_info.value.code == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "Exit status: 0 no" in text
    assert "130 Ctrl-C." in text


def test_demo_without_rich_prints_install_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "rich"]:
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.delitem(sys.modules, "clusterconsensus.cli.demo.view", raising=False)
    monkeypatch.delattr(demo, "view", raising=False)
    monkeypatch.setitem(sys.modules, "rich", None)
    assert main(["demo"]) == 3
    assert "pip install 'clusterconsensus[cli]'" in capsys.readouterr().err


BARE = """
import sys
from clusterconsensus.cli import main

packages, *commands = sys.argv[1:]
for package in packages.split():
    sys.modules[package] = None
for command in commands:
    print(main(command.split()))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("packages", "extra", "commands"),
    [
        (
            "rich starlette uvicorn httptools",
            "cli",
            [
                *("status", "top", "member list", "master elect", "kv get a", "lock a -- true"),
                *("inspect .", "snapshot save --address 127.0.0.1:1 --cluster shop x"),
            ],
        ),
        ("starlette", "http", ["serve --name a --members a=127.0.0.1:1 --directory x"]),
        (
            "google hpack",
            "etcd",
            ["serve --name a --members a=127.0.0.1:1 --directory /proc/x --etcd 127.0.0.1:2"],
        ),
        ("cryptography", "certs", ["certs authority x"]),
    ],
)
def test_command_with_missing_dependency_names_the_extra(
    packages: str, extra: str, commands: list[str], tmp_path: Path
) -> None:
    run = run_process(
        [sys.executable, "-c", BARE, packages, *commands],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": ""},
    )
    lines = run.stderr.splitlines()
    assert len(lines) == len(commands), run.stderr
    for line, command in zip(lines, commands, strict=True):
        assert line.startswith(f"clusterconsensus: {command.split()[0]} needs "), line
        assert line.endswith(f": pip install 'clusterconsensus[{extra}]'"), line
    assert run.stdout.split() == ["2"] * len(commands)


@pytest.mark.essential
@pytest.mark.parametrize(
    ("encoding", "errors"),
    [
        ("latin-1", "strict"),
        ("ascii", "surrogateescape"),
        ("ascii", "replace"),
        ("utf-8", "strict"),
    ],
)
def test_result_is_valid_json_in_any_encoding_of_the_output(encoding, errors, monkeypatch):
    text = "9 \u20ac for \u0141ucja's caf\u00e9 \U0001f600"
    output = io.TextIOWrapper(io.BytesIO(), encoding, errors)
    monkeypatch.setattr(sys, "stdout", output)
    monkeypatch.setattr(call, "run", lambda options: print_json(result=text) or 0)
    assert main(["call", "refund", "--address=127.0.0.1:1", "--cluster=shop"]) == 0
    assert json.loads(output.buffer.getvalue().decode(encoding)) == {"result": text}

"""Examples in the help, aliases and shell completion."""

import argparse
import os
import shlex
import sys
from itertools import takewhile
from pathlib import Path

import pytest

from clusterconsensus.cli.examples import EXAMPLES
from clusterconsensus.cli.main import build_parser, main
from tests.harness.commands import process_output, run_process
from tests.support.patience import PATIENCE


def parsers(parser):
    """Return a parser and those of all its commands and actions, by name."""
    found = {parser.prog: parser}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                found |= parsers(each)
    return found


@pytest.mark.slow
def test_help_of_every_command_ends_with_examples_that_parse():
    root, shown = build_parser(), set()
    for prog, parser in parsers(root).items():
        section = parser.format_help().partition("\nexamples:\n")[2]
        lines = section.replace("\\\n", "").replace("  set -o pipefail\n", "").splitlines()
        assert lines, f"{prog} has no example"
        for line in lines:
            assert f"{line} ".startswith(f"  {prog} ")
            _, *words = takewhile(lambda word: word not in ("|", ">", ">>"), shlex.split(line))
            root.parse_args(words)
        shown.update(lines)
    assert len(shown) == len(EXAMPLES)


@pytest.mark.parametrize(
    ("line", "name", "alias"),
    [
        ("snapshot restore f d {} h:1", "--address", "--peer-address"),
        ("recover d e {} b", "--member", "--name"),
        ("recover d e {} h:1", "--address", "--peer-address"),
    ],
)
def test_alias_parses_like_the_name(line, name, alias):
    parser = build_parser()
    first, second = (parser.parse_args(line.format(each).split()) for each in (name, alias))
    assert first == second


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_code_for_each_shell(shell, capsys):
    assert main(["completion", shell]) == 0
    code = capsys.readouterr().out
    assert "_ARGCOMPLETE" in code
    assert ("complete --command clusterconsensus" in code) == (shell == "fish")


COMPLETE = """
eval "$(clusterconsensus completion bash)"
function=$(complete -p clusterconsensus | sed 's/.* -F \\([^ ]*\\) .*/\\1/')
for COMP_LINE; do
    COMP_POINT=${#COMP_LINE}
    $function clusterconsensus
    echo ${COMPREPLY[@]}
done
"""


@pytest.mark.slow
@pytest.mark.needs("bash")
def test_bash_completes_commands_actions_options_and_files(tmp_path):
    (tmp_path / "monday.snap").touch()
    expected = {
        "sna": "snapshot",
        "member re": "remove replace",
        "recover --acc": "--accept-loss",
        "snapshot restore mon": "monday.snap",
    }
    output = process_output(
        ["bash", "-c", COMPLETE, "bash", *(f"clusterconsensus {line}" for line in expected)],
        cwd=tmp_path,
        env={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        text=True,
        timeout=PATIENCE,
    )
    assert output.splitlines() == list(expected.values())


@pytest.mark.parametrize("example", [each for each in EXAMPLES if ">" in each])
def test_example_that_fails_leaves_the_previous_file(example, tmp_path):
    previous = tmp_path / example.split()[-1].removeprefix("~/")
    previous.write_text("yesterday")
    script = f"set -o pipefail; clusterconsensus() {{ return 3; }}; clusterconsensus {example}"
    environment = os.environ | {"HOME": str(tmp_path)}
    ended = run_process(["bash", "-c", script], cwd=tmp_path, env=environment, timeout=PATIENCE)
    assert (ended.returncode, previous.read_text()) == (3, "yesterday")

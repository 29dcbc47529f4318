"""``lock`` and ``once`` reject a mistaken command before they contact the cluster."""

import sys

import pytest

from clusterconsensus.cli.main import build_parser, main


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch):
    for name in ("lock", "once"):
        monkeypatch.setattr(f"clusterconsensus.cli.commands.{name}.run_with_store", lambda *_: 0)


@pytest.mark.parametrize("command", [["lock"], ["once", "--every", "1h"]])
def test_program_is_not_taken_for_a_missing_name(command, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([*command, "--", sys.executable, "true"])
    assert "needs a name" in capsys.readouterr().err
    assert main([*command, "true", "--", "true", "true"]) == 0
    assert main([*command, "--", "-name", "true"]) == 0


def test_once_claims_no_period_for_a_command_that_cannot_start(tmp_path):
    script = tmp_path / "backup.sh"
    arguments = ["once", "backup", "--every", "1d", "--", str(script)]
    assert main(arguments) == 127
    script.touch()
    assert main(arguments) == 126
    script.chmod(0o700)
    assert main(arguments) == 0


def error_of(line, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(line.split())
    return capsys.readouterr().err


@pytest.mark.essential
@pytest.mark.parametrize(
    "line",
    [
        "lock backup dump --timeout 600",
        "lock backup dump --timeout=600",
        "lock backup dump --verbose",
        "lock backup df -h",
        "lock backup dump --cluster dump",
        "lock backup git log -- file",
        "lock backup --ttl 5 minutes -- dump",
        "once backup dump --every 1h",
        "once --every 90 minutes backup -- dump",
    ],
)
def test_command_with_options_is_refused_without_the_separator(line, capsys):
    assert "needs '--' directly before" in error_of(line, capsys)


@pytest.mark.parametrize(
    ("line", "program"),
    [
        ("lock backup --ttl 20 cat - x", "cat - x"),
        ("lock --ttl 20 backup -- dump -h --timeout 5 -- x", "dump -h --timeout 5 -- x"),
        ("lock backup --ttl 20 -- git log -- x", "git log -- x"),
        ("once --every 1d day -- dump", "dump"),
        ("once --every 60 hour dump", "dump"),
        ("once --every 1s backup dump", "dump"),
    ],
)
def test_command_gets_all_its_words(line, program):
    words = line.split()
    assert build_parser(words[0]).parse_args(words).program == program.split()


@pytest.mark.essential
@pytest.mark.parametrize("period", ["1 day", "59 Tage", "0.5 h"])
def test_short_period_without_a_unit_is_refused(period, capsys):
    assert "must have its unit" in error_of(f"once --every {period} -- true", capsys)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("once --evry 1h backup -- true", "--evry, maybe you meant '--every'?"),
        ("lock --tll 20 backup -- true", "--tll, maybe you meant '--ttl'?"),
        ("serve --nmae=a", "--nmae, maybe you meant '--name'?"),
        ("kv get color --adress x", "--adress, maybe you meant '--address'?"),
        ("--verison", "--verison, maybe you meant '--version'?"),
        ("status --zzz", "--zzz (see"),
        ("store requeue mails --all", "--all (see"),
        ("kv put color red --ttl 5", "--ttl (see"),
        ("kv get color red", "red (see"),
    ],
)
def test_unknown_option_is_named_first(line, error, capsys):
    assert f"unrecognized arguments: {error}" in error_of(line, capsys)

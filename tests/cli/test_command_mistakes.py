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


@pytest.mark.essential
@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("#!/gone/sh", 127, "interpreter '/gone/sh' in the first line"),
        ("#! /gone/sh -e", 127, "interpreter '/gone/sh' in"),
        ("#!/bin/sh\r", 127, r"interpreter '/bin/sh\r' in"),
        ("#!sh", 127, "interpreter 'sh' in"),
        ("#!/usr/bin/env gone-sh", 127, "interpreter 'gone-sh' in"),
        ("#!/usr/bin/env -S gone-sh -e", 127, "interpreter 'gone-sh' in"),
        ("#!/dev/null", 126, "is not executable"),
        ("#! /bin/sh -e ", 0, ""),
        ("#!/usr/bin/env sh ", 0, ""),
        ("#!/usr/bin/env -S sh -e", 0, ""),
        ("#!/usr/bin/env -S PATH=/opt gone-sh", 0, ""),
        ("#!/usr/bin/env -S -i sh", 0, ""),
    ],
)
def test_once_claims_a_period_only_if_the_interpreter_exists(tmp_path, capsys, line, status, error):
    script = tmp_path / "backup"
    script.write_bytes(f"{line}\ntrue\n".encode())
    script.chmod(0o700)
    assert main(["once", "backup", "--every", "1d", "--", str(script)]) == status
    assert error in capsys.readouterr().err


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
        "once backup dump --every 1h",
        "once --every 90 Minuten backup -- dump",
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
        ("once --every 60 hourly dump", "dump"),
        ("once days --every 90 -- days", "days"),
        ("once --every 90 -- days dump", "dump"),
        ("lock backup -- dump --ttl 5 m", "dump --ttl 5 m"),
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


@pytest.mark.essential
@pytest.mark.parametrize(
    "line",
    [
        "once --every 90 days -- dump",
        "once --every=90 Days dump",
        "once --every 1h 30m -- dump",
        "once --every 90 minutes backup -- dump",
        "once --every 1d --grace 2 s -- dump",
        "lock --ttl 5 min -- dump",
        "lock --wait 2 h -- dump",
        "lock --timeout 1 m -- dump",
        "lock backup --ttl 5 minutes -- dump",
    ],
)
def test_rest_of_a_duration_is_not_taken_for_the_name(line, capsys):
    assert "must be one word" in error_of(line, capsys)


@pytest.mark.essential
@pytest.mark.parametrize("rule", ["0 3 * * *", "a.txt b.txt", "@every 1h", "CRON_TZ=UTC @daily"])
@pytest.mark.parametrize("line", ["once job --cron {} -- true", "once --cron {} job true"])
def test_cron_rule_without_quotes_is_refused(line, rule, capsys):
    assert "in quotes" in error_of(line.format(rule), capsys)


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

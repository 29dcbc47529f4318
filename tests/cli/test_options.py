"""Options accept values as people type them."""

import pytest

from clusterconsensus.cli.main import PARSERS, build_parser
from clusterconsensus.cli.parsers.connection import addresses
from clusterconsensus.errors import SettingsError


def parse(line):
    return build_parser().parse_args(line.split())


def test_durations_and_sizes_accept_units():
    options = parse("lock --ttl 1m --wait 250ms --timeout 2s name -- true")
    assert (options.ttl, options.wait, options.timeout) == (60, 0.25, 2)
    assert parse("simulate --minutes 1h").minutes == parse("simulate --minutes 60").minutes == 60
    serve = "serve --name a --members a=http://h:1 --directory d"
    options = parse(f"{serve} --set retry-seconds=500ms --set chunk_bytes=1KiB --set repair=false")
    assert options.members == {"a": "h:1"}
    assert dict(options.set) == {"retry_seconds": "0.5", "chunk_bytes": "1024", "repair": "false"}


def test_address_accepts_urls_and_lists():
    options = parse("status --address http://a:1/,b:2 --address HTTP://[::1]:3")
    assert addresses(options) == ["a:1", "b:2", "[::1]:3"]


def test_https_address_is_never_used_without_tls():
    with pytest.raises(SettingsError, match="https://a:1 needs --certificate"):
        addresses(parse("status --address https://a:1"))
    assert addresses(parse("status --address https://a:1 --certificate c")) == ["a:1"]


@pytest.mark.parametrize("command", ["status", "member list", "master show"])
def test_output_json_is_the_same_as_the_json_flag(command):
    flags = ("--json", "--output json", "--output table", "")
    assert [parse(f"{command} {each}").json for each in flags] == [True, True, False, False]


SERVE = "serve --name a --members a=127.0.0.1:1 --directory d"


@pytest.mark.parametrize(
    ("text", "expected"), [("ON", True), ('"true"\r', True), ("off", False), ("", False)]
)
def test_flag_from_environment_accepts_usual_spellings(text, expected, monkeypatch):
    monkeypatch.setenv("CLUSTERCONSENSUS_NO_AUTO_COMPACTION", text)
    assert parse(SERVE).no_auto_compaction is expected


def test_misspelled_flag_value_fails_only_where_it_is_used(monkeypatch, capsys):
    monkeypatch.setenv("CLUSTERCONSENSUS_NO_AUTO_COMPACTION", "ture")
    assert parse("status").command == "status"
    assert parse(f"{SERVE} --no-auto-compaction").no_auto_compaction is True
    with pytest.raises(SystemExit):
        parse(SERVE)
    assert "--no-auto-compaction: must be true or false, not 'ture'" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--etcd http://a:1,http://b:1", "--etcd: must be one HOST:PORT"),
        ("--quota 0", "--quota: must be more than 0"),
    ],
)
def test_values_that_only_etcd_accepts_are_explained(option, message, capsys):
    with pytest.raises(SystemExit):
        parse(f"{SERVE} {option}")
    assert message in capsys.readouterr().err


def test_a_command_has_the_same_help_when_only_its_parser_is_built():
    def commands(parser):
        return parser._subparsers._group_actions[0].choices

    complete = commands(build_parser())
    assert list(complete) == [name for names in PARSERS.values() for name in names]
    for name, parser in complete.items():
        assert commands(build_parser(name))[name].format_help() == parser.format_help()
    assert list(commands(build_parser("typo"))) == list(complete)

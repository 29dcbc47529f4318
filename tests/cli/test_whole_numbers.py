"""A point in a count or a size is refused with an example, and underscores are accepted."""

import os

import msgspec
import pytest

from clusterconsensus import Settings, SettingsError
from clusterconsensus.cli.main import build_parser, main
from clusterconsensus.store import Store
from clusterconsensus.store.config import values

EXAMPLE = "such as 10000 or 10_000"
WHOLE = [field.name for field in msgspec.structs.fields(Settings) if field.type is int]


@pytest.mark.parametrize("text", ["10.000", "10.0", "10.", "1.000.000", "1.5e3"])
def test_point_in_any_whole_setting_is_refused(text):
    assert len(WHOLE) > 20
    for name in WHOLE:
        with pytest.raises(ValueError, match=f"^{name} must be .*{EXAMPLE}"):
            values.settings(f"{name}={text}")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("max_pending_changes=10_000", 10_000),
        ("snapshot_entries=1e6", 10**6),
        ("max_snapshot_bytes=1.5GiB", 3 << 29),
        ("segment_bytes=1_048_576", 1 << 20),
        ("session_expiry_seconds=3_600", 3600),
        ("heartbeat_seconds=0.050", 0.05),
    ],
)
def test_unambiguous_setting_is_accepted(text, value):
    [(name, plain)] = values.settings(text)
    assert getattr(msgspec.convert({name: plain}, Settings, strict=False), name) == value


def test_comma_in_a_setting_is_explained():
    with pytest.raises(ValueError, match="write 10_000"):
        values.settings("max_pending_changes=10,000")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("SET", "max_pending_changes=10.000"),
        ("HISTORY_REVISIONS", "10.000"),
        ("HISTORY_SIZE", "10.000"),
        ("QUOTA", "1.000.000"),
    ],
)
def test_point_in_a_variable_is_refused(monkeypatch, tmp_path, name, text):
    for variable in [each for each in os.environ if each.startswith("CLUSTERCONSENSUS_")]:
        monkeypatch.delenv(variable)
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    monkeypatch.setenv(f"CLUSTERCONSENSUS_{name}", text)
    with pytest.raises(SettingsError, match=f"CLUSTERCONSENSUS_{name}.*{EXAMPLE}"):
        Store.from_env(shared=False)


@pytest.mark.parametrize(
    ("command", "option"),
    [
        ("member priority a", "priority"),
        ("member add a 127.0.0.1:1 --priority", "priority"),
        ("snapshot restore file directory --tokens-above", "tokens_above"),
        ("certs authority directory --days", "days"),
        ("worker app --max-jobs", "max_jobs"),
        ("simulate --seeds", "seeds"),
    ],
)
def test_flag_refuses_a_point_and_accepts_underscores(capsys, command, option):
    words = command.split()
    with pytest.raises(SystemExit, match="2"):
        main([*words, "1.000"])
    assert EXAMPLE in capsys.readouterr().err
    assert getattr(build_parser(words[0]).parse_args([*words, "1_000"]), option) == 1000

"""``once``, as the crontabs of several hosts would start it."""

import contextlib
import json
import subprocess
import time
from datetime import UTC, datetime, timedelta

import pytest

from clusterconsensus.cli import main
from clusterconsensus.store.model.schedule_record import parse_record
from tests.harness.processes import Process
from tests.support.patience import PATIENCE
from tests.sync.helpers import served
from tests.system.cluster_lifecycle.served import PROGRAM

PIPES = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}


def once(address, script, *options):
    return ["once", "--address", address, *options, "job", "--", "sh", "-c", script]


@pytest.mark.slow
def test_one_of_three_hosts_runs_a_short_job(tmp_path):
    script = "echo $CLUSTERCONSENSUS_TICK $CLUSTERCONSENSUS_TOKEN; exit 7"
    with served(tmp_path) as (store, address), contextlib.ExitStack() as stack:
        arguments = once(address, script, "--every", "1700000000")
        hosts = [stack.enter_context(Process([*PROGRAM, *arguments], **PIPES)) for _ in range(3)]
        results = sorted((each.communicate(timeout=PATIENCE)[0], each.returncode) for each in hosts)
        record = parse_record(store.entry(".schedules/job"))
        assert results == [("", 0), ("", 0), (f"2023-11-14T22:13:20+00:00 {record.token}\n", 7)]
        assert record.outcome == "failed"
        assert main(once(address, script, "--every", "1700000000", "--skipped-status", "9")) == 9
        assert not store.range("schedule/").kvs


@pytest.mark.slow
def test_a_running_job_blocks_the_next_period_and_stops_with_its_lease(tmp_path, capsys):
    with served(tmp_path) as (store, address):
        arguments = once(address, "echo; exec sleep 100", "--cron", "@yearly")
        with Process([*PROGRAM, *arguments], **PIPES) as first:
            assert first.stdout.readline() == "\n"
            assert main(once(address, "true", "--every", "10ms", "--wait", "0")) == 75
            assert "previous job" in capsys.readouterr().err
            store.delete_range("schedule/")
            assert first.wait(PATIENCE) == 76


@pytest.mark.slow
def test_period_stays_free_only_if_the_command_did_not_start(tmp_path, capsys):
    program = tmp_path / "backup"
    program.write_bytes(b"\x7fELF\0 for another CPU")
    program.chmod(0o700)
    with served(tmp_path) as (store, address):
        arguments = ["once", "--address", address, "--every", "1700000000", "job", str(program)]
        assert main(arguments) == 126
        assert "Exec format error" in capsys.readouterr().err
        assert parse_record(store.entry(".schedules/job")).outcome == "failed"
        program.write_text("exit 127\n")
        assert [main(arguments), main(arguments)] == [127, 0]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--cron", "* *"], "wrong number of fields"),
        (["--cron", "@daily", "--timezone", "Mars"], "unknown time zone"),
        (["--every", "0s"], "at least"),
        (["--every", "1h", "--grace", "1h"], "half of --ttl"),
    ],
)
def test_invalid_options_fail_before_connecting(options, message, capsys, monkeypatch):
    monkeypatch.delenv("CLUSTERCONSENSUS_ADDRESS", raising=False)
    assert main(["once", *options, "job", "--", "true"]) == 2
    assert message in capsys.readouterr().err


@pytest.fixture
def local_time(monkeypatch):
    """Put this host five hours behind UTC, and return its time."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EST5")
        time.tzset()
        yield datetime.now(UTC) - timedelta(hours=5)
    time.tzset()


@pytest.mark.slow
@pytest.mark.essential
def test_skipping_a_run_that_is_due_in_the_local_zone_fails(tmp_path, local_time, capsys):
    rule = f"* {local_time.hour},{(local_time.hour + 1) % 24} * * *"
    with served(tmp_path) as (store, address):
        assert main(once(address, "exit 7", "--cron", rule)) == 7
        record = json.loads(store.get(".schedules/job"))
        store.put(".schedules/job", json.dumps(record | {"started": record["started"] - 120}))
        assert main(once(address, "exit 7", "--cron", rule)) == 2
        assert "--timezone" in capsys.readouterr().err
        assert main(once(address, "exit 7", "--cron", rule, "--timezone", "UTC")) == 0
        assert main(once(address, "exit 7", "--cron", f"CRON_TZ=UTC {rule}")) == 0
        assert main(once(address, "exit 7", "--cron", f"0 {(local_time.hour + 4) % 24} 1 1 *")) == 0


@pytest.mark.slow
def test_daily_job_outside_utc_runs_once_and_is_quiet(tmp_path, local_time, capsys):
    with served(tmp_path) as (_, address):
        arguments = once(
            address, "exit 7", "--cron", f"{local_time.minute} {local_time.hour} * * *"
        )
        assert [main(arguments), main(arguments)] == [7, 0]
    assert not capsys.readouterr().err

"""Backups through standard output and input, and their progress on a terminal."""

import contextlib
import io
import json
import os
import pty
import signal
import socket
import subprocess
import sys
import tempfile

import pytest

from clusterconsensus.cli import main
from tests.harness.commands import run_process
from tests.harness.processes import Process
from tests.participant.helpers import FAST, cluster, run
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import PROGRAM, Served

MEMBER = ["--cluster", "store", "--name", "a", "--address", "127.0.0.1:7001"]


@pytest.fixture(autouse=True)
def leaves_no_file(tmp_path, monkeypatch):
    """Check that no test leaves a temporary file, or a file named ``-``."""
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.chdir(scratch)
    monkeypatch.setenv("TMPDIR", str(scratch))
    monkeypatch.setattr(tempfile, "tempdir", None)
    yield
    assert os.listdir(scratch) == []


@pytest.fixture
def directory(tmp_path):
    async def grow():
        async with cluster(tmp_path, "a", settings=FAST) as held:
            await held["a"].submit(["x", 1])

    run(grow())
    return str(tmp_path / "a")


def test_dash_passes_only_the_backup_from_save_to_inspect_and_restore(
    directory, tmp_path, capfdbinary, monkeypatch
):
    assert main(["snapshot", "save", directory, "-", "--json"]) == 0
    backup, summary = capfdbinary.readouterr()
    assert (json.loads(summary)["file"], json.loads(summary)["size_bytes"]) == ("-", len(backup))
    made = str(tmp_path / "made")
    for content, arguments, status in (
        (backup, ["inspect", "-"], 0),
        (backup[:-1], ["restore", "-", made, *MEMBER], 1),
        (b"", ["restore", "-", made, *MEMBER], 1),
        (backup, ["restore", "-", made, *MEMBER], 0),
    ):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content)))
        assert main(["snapshot", *arguments]) == status
    assert main(["inspect", made]) == 0


def test_failed_save_writes_nothing_to_standard_output(capfd):
    assert main(["snapshot", "save", "-", "--address", "127.0.0.1:1"]) == 3
    assert capfd.readouterr().out == ""


@pytest.mark.parametrize(("action", "stream"), [("save", "stdout"), ("inspect", "stdin")])
def test_dash_is_refused_on_a_terminal(action, stream, capsys, monkeypatch):
    monkeypatch.setattr(getattr(sys, stream), "isatty", lambda: True)
    assert main(["snapshot", action, "-"]) == 2
    assert "'-' needs a file or a pipe" in capsys.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_full_standard_output_exits_with_4(directory, capsys):
    with open("/dev/full", "w") as full, contextlib.redirect_stdout(full):
        assert main(["snapshot", "save", directory, "-"]) == 4
    assert "No space left on device" in capsys.readouterr().err


def redirected(redirection, *arguments):
    command = ["sh", "-c", f'"$@" {redirection}', "sh", *PROGRAM, *map(str, arguments)]
    return run_process(command, capture_output=True, timeout=PATIENCE)


@pytest.mark.slow
def test_standard_error_may_not_share_the_file_or_pipe_of_the_backup(directory, tmp_path):
    save = ("snapshot", "save", directory, "-")
    assert redirected(f">{tmp_path}/file 2>&1", *save).returncode == 2
    piped = redirected("2>&1", *save)
    assert (piped.returncode, b"would corrupt the backup" in piped.stdout) == (2, True)
    assert redirected(">/dev/null 2>&1", *save).returncode == 0
    assert redirected(">&-", *save).returncode == 2


@pytest.mark.slow
def test_backup_is_saved_with_standard_error_closed(directory, tmp_path):
    assert redirected("2>&-", "snapshot", "save", directory, tmp_path / "1").returncode == 0
    assert redirected(f"2>&- >{tmp_path}/2", "snapshot", "save", directory, "-").returncode == 0
    assert [main(["snapshot", "inspect", str(tmp_path / name)]) for name in "12"] == [0, 0]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full")
def test_report_that_cannot_be_printed_exits_with_4(tmp_path):
    with Served(tmp_path, "a") as served:
        at = ("--address", served.clients["a"])
        for redirection, *words in (
            (">/dev/full", "snapshot", "save", tmp_path / "file"),
            (">/dev/full", "status"),
            (">/dev/full", "status", "--json"),
            (">&-", "status"),
        ):
            done = redirected(redirection, *words, *at)
            assert (done.returncode, done.stderr.count(b"\n")) == (4, 1), done
            assert b"failed to write the output" in done.stderr
        assert redirected(">/dev/full 2>&1", "status", *at).returncode == 4
        assert redirected("2>/dev/full", "snapshot", "save", "-", *at).returncode == 4
    assert main(["snapshot", "inspect", str(tmp_path / "file")]) == 0


def test_truncated_input_is_named_as_standard_input(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"short")))
    assert main(["snapshot", "restore", "-", str(tmp_path / "made"), *MEMBER]) == 1
    errors = capsys.readouterr().err
    assert "standard input" in errors
    assert "scratch" not in errors


def test_help_sets_pipefail_before_its_pipe(capsys):
    with pytest.raises(SystemExit):
        main(["snapshot", "save", "--help"])
    assert " | gzip" in capsys.readouterr().out.partition("set -o pipefail\n")[2]


def test_closed_pipe_exits_with_141(directory):
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "w") as pipe, contextlib.redirect_stdout(pipe):
        assert main(["snapshot", "save", directory, "-"]) == 141


@pytest.mark.slow
@pytest.mark.parametrize("file", ["-", "backup"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_during_save_leaves_no_file(number, file):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(PATIENCE)
        options = [f"--address=127.0.0.1:{silent.getsockname()[1]}", f"--timeout={PATIENCE}"]
        save = [*PROGRAM, "snapshot", "save", file, *options]
        with Process(save, stderr=subprocess.PIPE) as process, silent.accept()[0] as peer:
            assert peer.recv(3) == b"GET"
            assert os.listdir()
            process.send_signal(number)
            assert (process.communicate(timeout=PATIENCE)[1], process.wait()) == (b"", 128 + number)


@pytest.mark.parametrize("command", [["explore", "--story"], ["simulate", "--seed=1", "--report"]])
def test_other_output_files_refuse_the_dash(command, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([*command, "-"])
    assert "cannot write to standard output" in capsys.readouterr().err


ON_TERMINAL = """
import sys
from clusterconsensus.cli import main, progress
progress.DRAW_SECONDS = progress.LINE_SECONDS = 0
if sys.argv[1] == "plain":
    sys.modules["rich"] = None
sys.exit(main(sys.argv[2:]))
"""


def on_terminal(kind, *arguments):
    """Run a command whose standard error is a terminal; return its output and the terminal's."""
    ours, theirs = pty.openpty()
    with tempfile.TemporaryFile() as output, open(ours, "rb", buffering=0) as terminal:
        with Process(
            [sys.executable, "-c", ON_TERMINAL, kind, *arguments],
            stdout=output,
            stderr=theirs,
            env={**os.environ, "TERM": "xterm", "COLUMNS": "120"},
        ) as process:
            os.close(theirs)
            shown = b""
            with contextlib.suppress(OSError):  # Linux reports the end as an error
                while chunk := terminal.read(65536):
                    shown += chunk
            assert process.wait(PATIENCE) == 0, shown
        output.seek(0)
        return output.read(), shown.decode()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["rich", "plain"])
def test_large_backup_shows_progress_only_on_a_terminal(kind, tmp_path):
    file = tmp_path / "large.snap"
    with Served(tmp_path, "a") as served:
        for number in range(3):
            assert served.command("kv", "put", str(number), "x" * 1_000_000).returncode == 0
        save = ("snapshot", "save", "-", "--address", served.clients["a"])
        backup, shown = on_terminal(kind, *save)
        piped = run_process([*PROGRAM, *save], capture_output=True, timeout=PATIENCE)
    size = round(len(backup) / 2**20)
    assert size >= 3
    assert "waiting for a member" in shown
    assert f"downloading: {size} of {size} MiB" in shown
    assert piped.stderr.startswith(b"-: saved and verified")
    file.write_bytes(backup)
    made, shown = on_terminal(kind, "snapshot", "restore", file, tmp_path / "b", "--json", *MEMBER)
    assert f"reading large.snap, pass 2: 1 of {size} MiB" in shown
    assert json.loads(made)["directory"] == str(tmp_path / "b")
    _, shown = on_terminal(
        kind, "recover", tmp_path / "b", tmp_path / "c", "--accept-loss", *MEMBER
    )
    assert f"1 of {size} MiB" in shown


def test_backup_on_standard_output_is_synced_if_that_is_a_file(directory, tmp_path, monkeypatch):
    def fsync(descriptor):
        synced.append(os.fstat(descriptor))
        real_fsync(descriptor)

    synced, real_fsync = [], os.fsync
    monkeypatch.setattr(os, "fsync", fsync)
    with open(tmp_path / "backup", "w") as target, contextlib.redirect_stdout(target):
        assert main(["snapshot", "save", directory, "-"]) == 0
    saved = (tmp_path / "backup").stat()
    assert [each.st_size for each in synced if os.path.samestat(each, saved)] == [saved.st_size]

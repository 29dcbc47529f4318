"""Which changes of files make ``--reload`` restart a worker. The check's process is imitated."""

import os
import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from clusterconsensus.jobs.worker import reloading, threads_child
from tests.jobs.imitated_system import arguments_of, imitate

BEGAN, NOW = 100, 200


def save(path, time):
    path.touch()
    os.utime(path, (time, time))


@pytest.fixture
def check(monkeypatch):
    monkeypatch.setattr(reloading, "_BEGAN", BEGAN)
    imitate(monkeypatch, reloading, "time", "sleep", time=lambda: NOW)
    run = Mock(return_value=SimpleNamespace(returncode=0, stderr=b""))
    return imitate(monkeypatch, reloading, "subprocess", run=run).run


@pytest.mark.parametrize(
    ("times", "checks"),
    [([50, 50], 0), ([300, 300], 0), ([150, 150], 1), ([50, 40], 1), ([50, 150, 160], 2)],
)
def test_each_change_since_the_start_is_checked_once(check, short_path, caplog, times, checks):
    reloader = reloading.Reloader(lambda: [short_path / "app.py", short_path / "missing.py"])
    for time in times:
        save(short_path / "app.py", time)
        assert reloader.is_loadable()
    assert (check.call_count, reloader.has_changed) == (checks, checks > 0)
    assert caplog.text.count("app.py has changed: restarting") == min(checks, 1)


def test_broken_program_is_checked_again_when_a_file_of_its_error_changes(check, tmp_path, caplog):
    save(app := tmp_path / "app.py", 150)
    save(imported := tmp_path / "new.py", 50)
    check.return_value = SimpleNamespace(returncode=1, stderr=b'File "%b"\n\xffError' % imported)
    reloader = reloading.Reloader(lambda: [app])
    assert [reloader.is_loadable(), reloader.is_loadable(), reloader.has_changed] == [False] * 3
    assert f'keeping the old code\nFile "{imported}"' in caplog.text
    check.return_value.returncode = 0
    save(imported, 160)
    assert (reloader.is_loadable(), reloader.has_changed) == (True, True)


def test_watcher_stops_the_worker_after_a_check_of_its_command(check, tmp_path, monkeypatch):
    thread, stop = imitate(monkeypatch, reloading, "threading", "Thread").Thread, Mock()
    reloading.time.sleep.side_effect = lambda _: save(tmp_path / "app.py", 150)
    reloading.Reloader(lambda: [tmp_path / "app.py"]).start(stop)
    assert (thread.return_value.start.called, thread.call_args.kwargs["daemon"]) == (True, True)
    thread.call_args.kwargs["target"]()
    assert (arguments_of(reloading.time.sleep), stop.call_count) == ([(reloading.POLL_SECONDS,)], 1)
    check.assert_called_once_with(
        threads_child.command_line(),
        cwd=threads_child.DIRECTORY,
        env=os.environ | {reloading.CHECK_VARIABLE: "1"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )


def test_files_of_modules_are_found_without_loading_lazy_ones(monkeypatch):
    class Lazy:
        def __getattr__(self, name):
            pytest.fail("the module was loaded")

    imitate(monkeypatch, reloading, "sys", modules={"os": os, "lazy": Lazy(), "blocked": None})
    assert reloading.module_files() == [os.__file__]

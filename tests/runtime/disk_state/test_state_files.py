"""The listing, syncing and emptying of a state's real directory."""

import os
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterconsensus.storage import state_files, system
from clusterconsensus.storage.state_files import RealStateFiles

FILES = RealStateFiles()


@pytest.fixture
def directory(tmp_path):
    """A directory with a nested file, a pipe, and links to a file, a directory and nothing."""
    path, outside = tmp_path / "state", tmp_path / "outside"
    (path / "inner").mkdir(parents=True)
    (path / "inner" / "file").write_text("data")
    outside.mkdir()
    (outside / "precious").write_text("kept")
    os.mkfifo(path / "pipe")
    (path / "inner" / "to-directory").symlink_to(outside)
    (path / "to-file").symlink_to(outside / "precious")
    (path / "to-nothing").symlink_to(tmp_path / "missing")
    return path


def test_stamps_name_everything_and_follow_no_link(directory):
    assert sorted(stamp.name for stamp in FILES.stamps(directory)) == [
        *(b"inner", b"inner/file", b"inner/to-directory", b"pipe", b"to-file", b"to-nothing")
    ]


def test_emptying_follows_no_link(directory):
    FILES.empty(directory)
    assert os.listdir(directory) == []
    assert (directory.parent / "outside" / "precious").read_text() == "kept"


def test_file_in_place_of_the_directory_is_replaced(tmp_path):
    (tmp_path / "state").touch()
    FILES.empty(tmp_path / "state")
    assert stat.filemode((tmp_path / "state").stat().st_mode) == "drwx------"


@pytest.mark.parametrize("is_volume", [False, True])
def test_lost_and_found_of_a_mounted_volume_is_left_alone(tmp_path, monkeypatch, is_volume):
    monkeypatch.setattr(os.path, "ismount", lambda _: is_volume)
    (tmp_path / "lost+found").mkdir()
    assert bool(FILES.stamps(tmp_path)) is not is_volume
    FILES.empty(tmp_path)
    assert (tmp_path / "lost+found").exists() is is_volume


def test_seal_syncs_every_file_and_directory(directory, monkeypatch):
    synced = set()
    monkeypatch.setattr(system, "sync_names", lambda file: synced.add(os.fstat(file).st_ino))
    assert FILES.seal(directory) == FILES.stamps(directory)
    assert synced == {(directory / name).stat().st_ino for name in (".", "inner", "inner/file")}


def test_seal_refuses_files_that_are_still_written(directory, monkeypatch):
    monkeypatch.setattr(system, "sync_names", lambda _: (directory / "late").touch())
    with pytest.raises(OSError, match="still being changed"):
        FILES.seal(directory)


class CoarseClock:
    """A file system whose times have a resolution of two seconds, and a virtual clock for it."""

    def __init__(self, monkeypatch, is_running=True):
        self.now = 1000.5
        self.is_running = is_running
        self.changed = {}
        self._lstat = os.lstat
        monkeypatch.setattr(os, "lstat", self.lstat)
        monkeypatch.setattr(Path, "lstat", lambda path: self.lstat(path))
        monkeypatch.setattr(os, "utime", self.touch)
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep)
        monkeypatch.setattr(state_files, "time", clock)

    def sleep(self, seconds):
        self.now += max(seconds, 0.1)

    def touch(self, path):
        self.changed[str(path)] = int(self.now // 2 * 2e9) * self.is_running

    def lstat(self, path):
        real, time_ns = self._lstat(path), self.changed.get(str(path), 0)
        kept = {name: getattr(real, name) for name in ("st_mode", "st_size", "st_dev", "st_ino")}
        return SimpleNamespace(**kept, st_mtime_ns=time_ns, st_ctime_ns=time_ns)


def test_edit_right_after_the_seal_changes_a_coarse_stamp(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with monkeypatch.context() as patches:
        clock = CoarseClock(patches)
        clock.touch(tmp_path / "file")
        sealed = FILES.seal(tmp_path)
        clock.touch(tmp_path / "file")
        assert FILES.stamps(tmp_path) != sealed
        assert clock.now < 1002.2


def test_seal_does_not_wait_for_a_clock_that_was_set_back(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with monkeypatch.context() as patches:
        clock = CoarseClock(patches)
        clock.touch(tmp_path / "file")
        clock.now = 500.0
        assert FILES.seal(tmp_path)
        assert clock.now == 500.0


def test_seal_refuses_a_file_system_without_times(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with monkeypatch.context() as patches:
        CoarseClock(patches, is_running=False)
        with pytest.raises(OSError, match="does not record when files change"):
            FILES.seal(tmp_path)

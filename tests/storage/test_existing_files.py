"""Real files and directories that are already there when a member or a backup writes."""

import contextlib
import os
import stat

import pytest

from clusterconsensus.storage.backup import inspect_backup, save
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import make_directories
from clusterconsensus.sync import Store
from tests.support.patience import PATIENCE


@pytest.fixture(autouse=True)
def no_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.lstat().st_mode)


def test_only_new_directories_become_private(tmp_path):
    (old := tmp_path / "old").mkdir(0o755)
    for _ in range(2):
        make_directories(RealFiles(), str(old / "var" / "a"))
        assert [*map(mode_of, (old, old / "var", old / "var/a"))] == [0o755, 0o700, 0o700]
    assert not RealFiles().make_directory(str(old))


def test_create_empties_a_file_and_open_keeps_it(tmp_path):
    path, files = tmp_path / "file", RealFiles()
    files.create(str(path)).close()
    assert mode_of(path) == 0o600
    path.write_bytes(b"earlier")
    files.open(str(path)).close()
    assert path.read_bytes() == b"earlier"
    files.create(str(path)).close()
    assert path.read_bytes() == b""


def test_lock_file_of_a_dead_process_names_only_the_new_holder(tmp_path):
    path, files = tmp_path / "lock", RealFiles()
    path.write_text("9" * 1000)
    assert files.lock_holder(str(path)) == ""
    lock = files.lock(str(path))
    with contextlib.ExitStack() as stack:
        stack.callback(lock.release)
        assert files.lock_holder(str(path)) == str(os.getpid())
        assert "9" * 20 not in path.read_text()


@pytest.mark.parametrize("leftover", ["file", "link"])
def test_backup_is_private_whatever_is_at_its_temporary_name(tmp_path, leftover):
    with Store("a", members={"a": "127.0.0.1:0"}, directory=tmp_path / "a") as store:
        store.put("key", "secret", timeout=PATIENCE)
    (other := tmp_path / "other").write_text("unrelated")
    target, temporary = tmp_path / "backup", tmp_path / "backup.new"
    if leftover == "link":
        temporary.symlink_to(other)
    else:
        temporary.write_bytes(bytes(100_000))
    report = save(RealFiles(), str(tmp_path / "a"), str(target))
    assert inspect_backup(RealFiles(), str(target)) == report
    assert (mode_of(target), other.read_bytes()) == (0o600, b"unrelated")

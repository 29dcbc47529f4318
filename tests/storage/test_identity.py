"""The identity file and the lock of a data directory."""

import errno
import os
import signal
import sys
from pathlib import Path
from zlib import crc32

import pytest

from clusterconsensus.errors import (
    BrokenInvariantError,
    DamagedError,
    DirectoryInUseError,
    DiskFullError,
    StorageError,
    StoragePoisonedError,
    WrongDirectoryError,
)
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import IDENTITY, open_directory, read_identity
from tests.harness.processes import PIPES, Process
from tests.storage.model import DISK, PATH, after_power_failure, failing, open_journal

HOLDER = """
import sys
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import open_directory
directory = open_directory(RealFiles(), sys.argv[1], "shop", "a", "0" * 32)
print("held", flush=True)
sys.stdin.read()
"""


def test_a_new_directory_keeps_its_identity(tmp_path: Path) -> None:
    files, path = RealFiles(), str(tmp_path / "deep" / "er" / "member")
    directory = open_directory(files, f"{path}/", "shop", "a", DISK)
    assert directory.path == path
    assert directory.identity.disk_id == DISK
    assert directory.identity.cluster_id == ""
    directory.close()
    directory.close()
    again = open_directory(files, path, "shop", "a", "other")
    assert again.identity == directory.identity
    open_journal(files, path)
    again.join("c1")
    again.join("c1")
    assert again.identity.cluster_id == "c1"
    assert not again.identity.founder
    with pytest.raises(WrongDirectoryError, match="c1, not to c2"):
        again.join("c2")
    again.close()
    assert read_identity(files, path) == again.identity


def test_founder_flag_survives_power_failure() -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    open_journal(files)
    directory.found("c1")
    directory.close()
    after = after_power_failure(files)
    assert open_directory(after, PATH, "shop", "a", "").identity.founder


def test_relative_directory_path_is_accepted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    directory = open_directory(RealFiles(), "here", "shop", "a", DISK)
    directory.close()
    assert (tmp_path / "here" / IDENTITY).exists()


def test_cluster_name_can_be_corrected_before_joining() -> None:
    files = Disk()
    open_directory(files, PATH, "shpo", "a", DISK).close()
    open_directory(files, PATH, "shop", "a", "other").close()
    identity = read_identity(files, PATH)
    assert identity is not None
    assert (identity.cluster, identity.disk_id) == ("shop", DISK)


@pytest.mark.parametrize(
    ("cluster", "member", "found", "expected"),
    [("shop", "b", "'a'", "'b'"), ("other", "a", "'shop'", "'other'")],
)
def test_another_members_directory_is_refused(
    cluster: str, member: str, found: str, expected: str
) -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    open_journal(files)
    directory.join("c1")
    directory.close()
    with pytest.raises(WrongDirectoryError) as raised:
        open_directory(files, PATH, cluster, member, DISK)
    assert found in str(raised.value)
    assert expected in str(raised.value)
    assert PATH in str(raised.value)
    open_directory(files, PATH, "shop", "a", DISK)  # and the lock was given back


def test_directory_with_journal_but_no_identity_is_refused() -> None:
    files = Disk()
    open_directory(files, PATH, "shop", "a", DISK).close()
    open_journal(files)
    del files.names[f"{PATH}/{IDENTITY}"]
    with pytest.raises(DamagedError, match="owner is unknown"):
        open_directory(files, PATH, "shop", "a", DISK)


def test_member_directory_without_journal_is_refused() -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    with pytest.raises(BrokenInvariantError, match="journal must be created first"):
        directory.join("c1")
    open_journal(files)
    directory.join("c1")
    directory.close()
    del files.names[f"{PATH}/journal-00000001.log"]
    with pytest.raises(DamagedError, match="votes and log are lost"):
        open_directory(files, PATH, "shop", "a", DISK)


def test_unknown_identity_format_version_is_refused() -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    directory.close()
    line = files.read(f"{PATH}/{IDENTITY}").partition(b"\n")[0].replace(b":1,", b":9,") + b"\n"
    files.names[f"{PATH}/{IDENTITY}"].cached[:] = line + f"{crc32(line):08x}\n".encode()
    with pytest.raises(WrongDirectoryError, match=r"version 9.*version 1"):
        open_directory(files, PATH, "shop", "a", DISK)


@pytest.mark.parametrize("operation", ["datasync", "rename", "sync_directory", "pwrite"])
def test_failed_identity_write_poisons_directory(operation: str) -> None:
    files = Disk()
    directory = open_directory(files, PATH, "shop", "a", DISK)
    open_journal(files)
    files.before = failing(operation, OSError(errno.EIO, "broken"))
    with pytest.raises(StoragePoisonedError, match="broken"):
        directory.join("c1")
    files.before = None
    with pytest.raises(StoragePoisonedError, match="broken"):
        directory.join("c1")
    directory.close()
    files.after_process_crash()
    again = open_directory(files, PATH, "shop", "a", "")
    assert again.identity.disk_id == DISK
    assert again.identity.cluster_id in ("", "c1")


def test_full_disk_during_identity_write_is_retryable() -> None:
    files = Disk()
    files.capacity_bytes = 50
    with pytest.raises(DiskFullError):
        open_directory(files, PATH, "shop", "a", DISK)
    files.capacity_bytes = 1 << 30
    assert open_directory(files, PATH, "shop", "a", DISK).identity.disk_id == DISK


def test_file_in_place_of_directory_raises_storage_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StorageError, match="cannot be opened"):
        open_directory(RealFiles(), str(tmp_path / "file"), "shop", "a", DISK)


def test_directory_cannot_be_opened_twice(tmp_path: Path) -> None:
    files, path = RealFiles(), str(tmp_path)
    directory = open_directory(files, path, "shop", "a", DISK)
    with pytest.raises(DirectoryInUseError, match=f"{path} is in use by process {os.getpid()}"):
        open_directory(files, path, "shop", "a", DISK)
    assert files.lock_holder(f"{path}/lock") == str(os.getpid())
    directory.close()
    assert files.lock_holder(f"{path}/lock") == ""
    open_directory(files, path, "shop", "a", DISK).close()


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM, None])
def test_directory_lock_is_released_when_process_exits(
    tmp_path: Path, how: signal.Signals | None
) -> None:
    path = str(tmp_path / "member")
    with Process([sys.executable, "-c", HOLDER, path], **PIPES) as holder:
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(DirectoryInUseError) as raised:
            open_directory(RealFiles(), path, "shop", "a", DISK)
        assert path in str(raised.value)
        assert str(holder.pid) in str(raised.value)
        assert "this member is already running" in str(raised.value)
        if how is not None:
            holder.send_signal(how)
        else:
            holder.stdin.close()
        holder.wait(20)
    directory = open_directory(RealFiles(), path, "shop", "a", DISK)
    assert directory.identity.disk_id == "0" * 32
    directory.close()


def test_empty_disk_id_or_cluster_id_is_rejected() -> None:
    files = Disk()
    with pytest.raises(BrokenInvariantError, match="disk id must not be empty"):
        open_directory(files, PATH, "shop", "a", "")
    directory = open_directory(files, PATH, "shop", "a", DISK)  # and the lock was given back
    open_journal(files)
    with pytest.raises(BrokenInvariantError, match="cluster id must not be empty"):
        directory.join("")
    assert directory.identity.cluster_id == ""
    directory.join("c1")


@pytest.mark.parametrize("operation", ["make_directory", "lock"])
def test_full_disk_during_directory_creation_is_retryable(operation: str) -> None:
    files = Disk()
    files.before = failing(operation, OSError(errno.ENOSPC, "full"))
    with pytest.raises(DiskFullError, match="full"):
        open_directory(files, PATH, "shop", "a", DISK)
    files.before = None
    open_directory(files, PATH, "shop", "a", DISK)


def test_open_fails_if_identity_cannot_be_synced() -> None:
    """It may stand in the page cache only: a crash came before the directory was synced (C-6)."""
    files = Disk()
    open_directory(files, PATH, "shop", "a", DISK).close()
    files.before = failing("sync_directory", OSError(errno.EIO, "broken"))
    with pytest.raises(StoragePoisonedError, match=r"cannot be made durable: .*broken"):
        open_directory(files, PATH, "shop", "a", "")
    files.before = None
    assert open_directory(files, PATH, "shop", "a", "").identity.disk_id == DISK


def test_unreadable_identity_raises_storage_error() -> None:
    files = Disk()
    open_directory(files, PATH, "shop", "a", DISK).close()
    files.fail_next("read", OSError(errno.EIO, "broken"))
    with pytest.raises(StorageError, match=r"cannot be read: .*broken"):
        open_directory(files, PATH, "shop", "a", "")
    assert read_identity(files, PATH) is not None
    with pytest.raises(StorageError, match="cannot be read"):
        read_identity(files, "/nowhere")


def test_identity_failing_read_back_check_is_not_installed() -> None:
    class Forgetful(Disk):
        def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
            data = super().read(path, offset, size)
            return bytes(len(data)) if path.endswith(".new") else data

    files = Forgetful()
    with pytest.raises(StoragePoisonedError, match="read back differs"):
        open_directory(files, PATH, "shop", "a", DISK)
    assert IDENTITY not in files.list_directory(PATH)


def test_path_without_existing_ancestor_raises_storage_error() -> None:
    files = Disk()
    files.directories.clear()
    with pytest.raises(StorageError, match="cannot be opened"):
        open_directory(files, PATH, "shop", "a", DISK)


def test_identity_with_valid_checksum_but_wrong_schema_is_corrupt() -> None:
    files = Disk()
    open_directory(files, PATH, "shop", "a", DISK).close()
    line = b'{"format_version":1,"cluster":5}\n'
    files.names[f"{PATH}/{IDENTITY}"].cached[:] = line + f"{crc32(line):08x}\n".encode()
    with pytest.raises(DamagedError, match=r"identity is corrupt.* member replace ID ADDRESS"):
        open_directory(files, PATH, "shop", "a", DISK)

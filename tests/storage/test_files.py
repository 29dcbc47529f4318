"""``RealFiles``: short reads and writes, space reservation, locks and operating system errors."""

import errno
import fcntl
import os
import resource
import threading
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus.storage.files import (
    UNKNOWN_HOLDER,
    LockHeldError,
    RealFiles,
    is_full,
    parent_of,
)

DATA = bytes(range(256))


@pytest.fixture
def path(tmp_path: Path) -> str:
    return str(tmp_path / "file")


def is_open(descriptor: int) -> bool:
    try:
        os.fstat(descriptor)
    except OSError:
        return False
    return True


@pytest.mark.parametrize("view", [False, True])
def test_a_short_write_is_continued(path: str, view: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    asked: list[int] = []

    def short(descriptor: int, data: bytes, offset: int) -> int:
        asked.append(offset)
        return pwrite(descriptor, data[:100], offset)

    file = RealFiles().create(path)
    monkeypatch.setattr(os, "pwrite", short)
    file.pwrite(memoryview(DATA) if view else DATA, 10)
    monkeypatch.undo()
    file.close()
    assert RealFiles().read(path) == bytes(10) + DATA
    assert asked == [10, 110, 210]


def test_large_write_is_split_into_chunks(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pwrite = os.pwrite
    asked: list[int] = []

    def noted(descriptor: int, data: bytes, offset: int) -> int:
        asked.append(offset)
        return pwrite(descriptor, data, offset)

    file = RealFiles().create(path)
    monkeypatch.setattr(os, "pwrite", noted)
    data = DATA * 10_000
    file.pwrite(data, 10)
    monkeypatch.undo()
    file.close()
    assert RealFiles().read(path) == bytes(10) + data
    assert asked == [10, 10 + 1280 * 1024]


@pytest.mark.parametrize("trouble", [None, errno.EOPNOTSUPP, errno.ENOSPC])
def test_reserve_allocates_space_with_or_without_fallocate(
    path: str, trouble: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where the file system cannot reserve it, by writing zeros."""

    def allocate(descriptor: int, offset: int, size: int) -> None:
        assert trouble is not None
        raise OSError(trouble, os.strerror(trouble))

    if trouble is not None:
        monkeypatch.setattr("clusterconsensus.storage.system._allocate", allocate)
    file = RealFiles().create(path)
    if trouble == errno.ENOSPC:
        with pytest.raises(OSError, match="space"):
            file.reserve(3_000_000)
    else:
        file.reserve(3_000_000)
        assert RealFiles().read(path) == bytes(3_000_000)
        assert os.stat(path).st_blocks * 512 >= 3_000_000
    file.close()


def test_a_write_without_progress_is_an_error(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    file = RealFiles().create(path)
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, offset: 0)
    with pytest.raises(OSError, match="no progress"):
        file.pwrite(DATA, 0)
    monkeypatch.undo()
    file.close()


def test_a_short_read_is_continued(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    Path(path).write_bytes(DATA)
    files = RealFiles()
    pread = os.pread
    monkeypatch.setattr(
        os, "pread", lambda descriptor, size, offset: pread(descriptor, min(size, 100), offset)
    )
    assert files.read(path) == DATA
    assert files.read(path, 7) == DATA[7:]
    assert files.read(path, 7, 150) == DATA[7:157]
    assert files.read(path, 200, 1000) == DATA[200:], "fewer at the file's end"
    assert files.read(path, 300) == b""
    assert files.read(path, 300, 5) == b""


@pytest.mark.parametrize("what", ["file", "lock"])
def test_double_close_does_not_close_reused_descriptor(path: str, what: str) -> None:
    files = RealFiles()
    let_go = files.create(path).close if what == "file" else files.lock(path).release
    let_go()
    # The lowest free number: most likely the one that was just given back.
    other = os.open(path, os.O_RDWR)
    let_go()
    os.pwrite(other, DATA, 0)
    os.close(other)
    assert files.read(path) == DATA


def test_files_can_be_created_renamed_listed_and_removed(tmp_path: Path, path: str) -> None:
    files = RealFiles()
    assert files.make_directory(f"{tmp_path}/deep")
    assert not files.make_directory(f"{tmp_path}/deep")
    file = files.create(path)
    file.pwrite(DATA, 0)
    file.close()
    again = files.open(path)
    again.pwrite(b"x", 1)
    again.close()
    assert files.size(path) == len(DATA)
    files.rename(path, f"{path}.new")
    assert files.list_directory(str(tmp_path)) == ["deep", "file.new"]
    files.remove(f"{path}.new")
    assert files.list_directory(str(tmp_path)) == ["deep"]
    with pytest.raises(FileNotFoundError):
        files.open(path)


def test_lock_error_names_holder_pid(path: str) -> None:
    files = RealFiles()
    lock = files.lock(path)
    with pytest.raises(LockHeldError) as raised:
        files.lock(path)
    assert raised.value.holder == str(os.getpid())
    lock.release()
    files.lock(path).release()


def test_lock_can_be_acquired_on_full_disk(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member can start on a full disk; only its pid is not recorded."""

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    files = RealFiles()
    monkeypatch.setattr(os, "pwrite", fail)
    lock = files.lock(path)
    monkeypatch.undo()
    with pytest.raises(LockHeldError):
        files.lock(path)
    assert files.lock_holder(path) == UNKNOWN_HOLDER
    lock.release()
    files.lock(path).release()


@pytest.mark.parametrize("step", ["flock", "ftruncate", "pwrite"])
def test_failed_lock_attempt_closes_its_descriptors(
    path: str, step: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[int] = []
    real = os.open

    def note(*arguments: Any, **options: Any) -> int:
        opened.append(real(*arguments, **options))
        return opened[-1]

    def fail(*arguments: object) -> int:
        raise OSError(errno.ENOLCK, "no locks here")

    monkeypatch.setattr(os, "open", note)
    monkeypatch.setattr(fcntl if step == "flock" else os, step, fail)
    with pytest.raises(OSError, match="no locks here"):
        RealFiles().lock(path)
    monkeypatch.undo()
    assert [is_open(descriptor) for descriptor in opened] == [False] * 2
    RealFiles().lock(path).release()


@pytest.mark.parametrize("written", ["this process", "1\n", "9" * 40, "", "\xff someone"])
def test_stale_lock_file_content_does_not_hold_lock(path: str, written: str) -> None:
    """The pid of a dead process can be reused."""
    files = RealFiles()
    Path(path).write_text(written.replace("this process", f"{os.getpid()}\n"))
    assert files.lock_holder(path) == ""
    assert files.lock_holder(f"{path}.missing") == ""
    files.lock(path).release()


@pytest.mark.parametrize("written", [b"", b"\xff someone", b"12\x1b[2J"])
def test_held_lock_with_invalid_content_has_unknown_holder(path: str, written: bytes) -> None:
    with open(path, "w+b") as held:
        held.write(written)
        held.flush()
        fcntl.flock(held, fcntl.LOCK_EX)
        assert RealFiles().lock_holder(path) == UNKNOWN_HOLDER
        with pytest.raises(LockHeldError, match="another process"):
            RealFiles().lock(path)


def test_lock_inspection_does_not_make_acquisition_fail(path: str) -> None:
    """Inspection briefly takes a shared lock; a member that starts just then waits."""
    Path(path).touch()
    with open(path, "rb") as looked_at:
        fcntl.flock(looked_at, fcntl.LOCK_SH)
        end = threading.Timer(0.05, fcntl.flock, (looked_at, fcntl.LOCK_UN))
        end.start()
        RealFiles().lock(path).release()
        end.join()


def test_a_lock_holds_though_its_file_is_deleted(path: str) -> None:
    """An operator may delete it, thinking that it is stale."""
    first = RealFiles().lock(path)
    os.remove(path)
    with pytest.raises(LockHeldError):
        RealFiles().lock(path)
    assert RealFiles().lock_holder(path)
    first.release()
    assert not RealFiles().lock_holder(path)
    RealFiles().lock(path).release()


def test_locked_directory_stays_in_use_after_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a rename, the member keeps using its own files and touches no others."""
    files = RealFiles()
    directory = tmp_path / "directory"
    directory.mkdir()
    monkeypatch.chdir(tmp_path)
    lock = files.lock("directory/lock")
    files.create("directory/before").close()
    directory.rename(tmp_path / "moved")
    directory.mkdir()
    other = RealFiles().lock(f"{directory}/lock")
    monkeypatch.chdir("/")
    file = files.create("directory/x")
    file.pwrite(DATA, 0)
    file.datasync()
    file.close()
    files.sync_directory("directory")
    assert files.size("directory/x") == len(DATA)
    assert files.read("directory/x") == DATA
    files.rename("directory/x", "directory/after")
    files.remove("directory/before")
    assert files.free_bytes("directory") > 0
    assert files.list_directory("directory") == ["after", "lock"]
    assert os.listdir(directory) == ["lock"]
    lock.release()
    assert sorted(os.listdir(tmp_path / "moved")) == ["after", "lock"]
    with pytest.raises(FileNotFoundError):
        files.list_directory("directory")
    other.release()


def test_sync_of_deleted_file_raises(path: str) -> None:
    file = RealFiles().create(path)
    file.pwrite(DATA, 0)
    file.datasync()
    os.remove(path)
    with pytest.raises(OSError, match="deleted while it was in use"):
        file.datasync()
    file.close()


@pytest.mark.parametrize("trouble", [errno.EMFILE, errno.ENFILE])
def test_read_in_locked_directory_retries_when_out_of_descriptors(
    path: str, trouble: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = RealFiles()
    Path(path).write_bytes(DATA)
    real = os.open
    failures = 0

    def full(*arguments: Any, **options: Any) -> int:
        nonlocal failures
        failures += 1
        if failures <= 2:
            raise OSError(trouble, os.strerror(trouble))
        return real(*arguments, **options)

    monkeypatch.setattr(os, "open", full)
    with pytest.raises(OSError, match="open files"):
        files.read(path)  # nobody's member needs it
    monkeypatch.undo()
    lock = files.lock(f"{path}.lock")
    failures = 0
    monkeypatch.setattr(os, "open", full)
    assert files.read(path) == DATA
    assert failures == 3
    monkeypatch.undo()

    real_list = os.listdir
    failures = 0

    def one_is_left(directory: int) -> list[str]:
        nonlocal failures
        failures += 1
        if failures <= 2:
            raise OSError(trouble, os.strerror(trouble))
        return real_list(directory)

    monkeypatch.setattr(os, "listdir", one_is_left)
    assert Path(path).name in files.list_directory(str(Path(path).parent))
    monkeypatch.undo()
    lock.release()


def test_file_size_limit_error_mentions_ulimit(path: str) -> None:
    file = RealFiles().create(path)
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 20, before[1]))
    try:
        for write in (
            lambda: file.pwrite(b"x" * 100, (1 << 20) - 50),
            lambda: file.reserve(2 << 20),
        ):
            with pytest.raises(OSError, match="ulimit -f") as raised:
                write()
            assert raised.value.errno == errno.EFBIG
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        file.close()


def test_enospc_and_edquot_count_as_disk_full() -> None:
    assert is_full(OSError(errno.ENOSPC, "full"))
    assert is_full(OSError(errno.EDQUOT, "no more for you"))
    assert not is_full(OSError(errno.EIO, "broken"))


@pytest.mark.parametrize(
    ("path_given", "parent"),
    [
        ("/a/b", "/a"),
        ("/a/b/", "/a"),
        ("/a", "/"),
        ("/", "/"),
        ("a/b", "a"),
        ("a", "."),
        (".", "."),
    ],
)
def test_parent_of_returns_containing_directory(path_given: str, parent: str) -> None:
    assert parent_of(path_given) == parent

"""The files suite: real and simulated files pass, and each deliberate fault is found."""

import os
from collections.abc import Callable
from pathlib import PurePath
from random import Random
from typing import Any

import pytest

from clusterconsensus.simulation import Disk
from clusterconsensus.storage.files import (
    FileLock,
    Files,
    LockHeldError,
    RealFiles,
    WritableFile,
)
from clusterconsensus.testing import FilesSuite, examine


@pytest.mark.essential
class TestRealFiles(FilesSuite):
    files: Callable[[], Files] = RealFiles

    def make(self, directory: str) -> Files:
        return self.files()


@pytest.mark.essential
class TestSimulatedDisk(FilesSuite):
    disk: Callable[[], Disk] = Disk

    def make(self, directory: str) -> Files:
        disk = self.disk()
        for parent in reversed(PurePath(directory).parents[:-1]):
            disk.make_directory(str(parent))
            disk.sync_directory(str(parent.parent))
        disk.make_directory(directory)
        disk.sync_directory(str(PurePath(directory).parent))
        return disk

    def crash(self, directory: str, work: Callable[[Files, str], None]) -> Files:
        disk = self.make(directory)
        assert isinstance(disk, Disk)
        work(disk, directory)
        disk.kill()
        disk.after_process_crash()
        return disk

    def lose_power(self, files: Files, seed: int) -> Files:
        assert isinstance(files, Disk)
        files.after_power_failure(Random(seed))
        return files


class Changed:
    """A delegating file wrapper; faulty subclasses override parts of it."""

    def __init__(self, file: WritableFile) -> None:
        self.pwrite, self.reserve = file.pwrite, file.reserve
        self.datasync, self.close = file.datasync, file.close


class Appending(RealFiles):
    """Appends, ignoring the requested offset."""

    def create(self, path: str) -> WritableFile:
        file, end = Changed(super().create(path)), 0
        pwrite = file.pwrite

        def append(data: bytes | bytearray | memoryview, offset: int) -> None:
            nonlocal end
            pwrite(data, end)
            end += len(data)

        file.pwrite = append
        return file


class Promising(RealFiles):
    """Reserves nothing."""

    def create(self, path: str) -> WritableFile:
        file = Changed(super().create(path))
        file.reserve = lambda size_bytes: None
        return file


class Buffering(RealFiles):
    """Writes when the file is closed."""

    def create(self, path: str) -> WritableFile:
        file = Changed(super().create(path))
        waiting: list[tuple[Any, int]] = []
        pwrite, close = file.pwrite, file.close

        def write_and_close() -> None:
            for data, offset in waiting:
                pwrite(data, offset)
            close()

        file.pwrite = lambda data, offset: waiting.append((bytes(data), offset))
        file.close = write_and_close
        return file


class Unsorted(RealFiles):
    """Lists names as the system does."""

    def list_directory(self, path: str) -> list[str]:
        return super().list_directory(path)[::-1]


class Keyed(RealFiles):
    """Raises as a dict does."""

    def size(self, path: str) -> int:
        if not os.path.exists(path):
            raise KeyError(path)
        return super().size(path)


class Marking(RealFiles):
    """Treats the existence of a file as a lock."""

    def lock(self, path: str) -> FileLock:
        if os.path.exists(path):
            raise LockHeldError("somebody")
        super().lock(path).release()
        return Mark(path)

    def lock_holder(self, path: str) -> str:
        return "somebody" if os.path.exists(path) else ""


class Mark:
    def __init__(self, path: str) -> None:
        self.path = path

    def release(self) -> None:
        if os.path.exists(self.path):
            os.remove(self.path)


class Sharing(RealFiles):
    """Grants the lock to every caller."""

    def lock(self, path: str) -> FileLock:
        self.create(path).close()
        return Mark(path)


class Forgetting(RealFiles):
    """Has lost the file when a member looks for it again."""

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        data = super().read(path, offset, size)
        return data if "journal" not in path else bytes(len(data))


class Lying(Disk):
    """Reports successful syncs without syncing."""

    def create(self, path: str) -> WritableFile:
        self.lie = True
        return super().create(path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "check", "said"),
    [
        (Appending, "test_what_is_written_is_read", "read returned"),
        (Promising, "test_reserved_space_reads_as_zeros", "read, after reserve"),
        (Unsorted, "test_names_come_and_go", "['d', 'c', 'b', 'a']"),
        (Keyed, "test_errors_are_os_errors", "size raised KeyError"),
        (Sharing, "test_a_lock_has_one_holder", "acquired twice"),
        (Marking, "test_a_killed_process_leaves_what_it_wrote", "lock_holder returned 'somebody'"),
        (Forgetting, "test_a_member_lives_on_it", "Error"),
    ],
)
def test_suite_detects_faulty_files_implementation(
    files: type[RealFiles], check: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TestRealFiles, "files", files)
    (finding,) = examine(TestRealFiles, only=check)
    assert (finding.rule, said in finding.seen) == (check, True), finding.seen


class Buffered(TestRealFiles):
    files = Buffering


@pytest.mark.slow
def test_suite_detects_writes_buffered_in_process() -> None:
    (finding,) = examine(Buffered, only="test_a_killed_process_leaves_what_it_wrote")
    assert "read returned b''" in finding.seen


def test_suite_detects_disk_that_ignores_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TestSimulatedDisk, "disk", Lying)
    (finding,) = examine(TestSimulatedDisk, only="test_what_is_synced_outlives_a_power_failure")
    assert "synced bytes were lost" in finding.seen

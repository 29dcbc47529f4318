"""The compiled thread that writes and syncs, with real files and errors, and loading its
library.
"""

import asyncio
import errno
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from clusterconsensus.storage import disk_thread
from clusterconsensus.storage.disk_thread import DiskThread
from clusterconsensus.storage.files import RealFile
from tests.harness.commands import run_process
from tests.runtime.helpers import run
from tests.support.patience import until
from tests.support.programs import require_compiled
from tests.support.resources import descriptors, thread_ids

library = disk_thread._load(str(Path(disk_thread.__file__).with_name("libdisk_thread.so")))
compiled = pytest.mark.usefixtures("compiled_library")


@pytest.fixture
def compiled_library() -> None:
    require_compiled(library)


def opened(path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> RealFile:
    return RealFile(os.open(path, flags, 0o600))


def blocked_signals(thread: str) -> int:
    status = Path(f"/proc/self/task/{thread}/status").read_text()
    return int(status.partition("SigBlk:\t")[2].split()[0], 16)


async def written(disk: DiskThread, outcomes: asyncio.Queue, file: RealFile, data: bytes, at: int):
    disk.write(file, data, at)
    return await outcomes.get()


def started() -> tuple[DiskThread, asyncio.Queue]:
    outcomes: asyncio.Queue = asyncio.Queue()
    return DiskThread(library, lambda *outcome: outcomes.put_nowait(outcome)), outcomes


@compiled
def test_disk_thread_writes_at_offset_and_reports_duration(tmp_path: Path) -> None:
    async def main() -> None:
        file = opened(tmp_path / "f")
        disk, outcomes = started()
        for data, at in ((b"abc\0def", 0), (b"X" * 300_000, 5), (b"", 0), (b"end", 300_005)):
            seconds, error = await written(disk, outcomes, file, data, at)
            assert error is None
            assert 0 <= seconds < 30
        disk.close()
        file.close()

    run(main())
    assert (tmp_path / "f").read_bytes() == b"abc\0d" + b"X" * 300_000 + b"end"


@compiled
def test_disk_thread_keeps_the_priority_of_its_creator(tmp_path):
    async def main():
        os.nice(1)  # affects only this thread
        before = thread_ids()
        file = opened(tmp_path / "f")
        disk, outcomes = started()
        [thread] = thread_ids() - before
        await written(disk, outcomes, file, b"x", 0)
        priority = os.getpriority(os.PRIO_PROCESS, int(thread))
        disk.close()
        file.close()
        assert priority == os.nice(0)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(run, main()).result()


@compiled
def test_write_failure_reports_its_errno(tmp_path: Path) -> None:
    async def main() -> None:
        disk, outcomes = started()
        for_reading = opened(tmp_path / "f", os.O_RDONLY | os.O_CREAT)
        gone = opened(tmp_path / "g")
        os.unlink(tmp_path / "g")
        full = opened(Path("/dev/full"), os.O_WRONLY)
        for file, number in ((for_reading, errno.EBADF), (gone, errno.ENOENT), (full, None)):
            seconds, error = await written(disk, outcomes, file, b"abc", 0)
            assert seconds is None
            assert error.errno == (number or errno.ENOSPC)
            if file is gone:
                assert "deleted while it was in use" in str(error)
            file.close()
        disk.close()

    run(main())


@compiled
def test_second_write_is_refused_while_one_is_in_flight(tmp_path: Path) -> None:
    async def main() -> None:
        disk, outcomes = started()
        # pwrite to a pipe fails at once; the result is not collected yet
        reading, writing = os.pipe()
        disk.write(RealFile(writing), b"abc", 0)
        with pytest.raises(OSError, match=os.strerror(errno.EBUSY)):
            disk.write(RealFile(writing), b"abc", 0)
        assert (await outcomes.get())[1].errno == errno.ESPIPE
        os.close(reading)
        os.close(writing)
        disk.close()

    run(main())


@compiled
def test_closed_disk_threads_leak_no_threads_or_descriptors(tmp_path: Path) -> None:
    async def main() -> None:
        threads_before, descriptors_before = thread_ids(), descriptors()
        file = opened(tmp_path / "f")
        for number in range(200):
            disk, outcomes = started()
            if number % 2:
                await written(disk, outcomes, file, b"abc", 0)
            disk.close()
        file.close()
        await until(lambda: thread_ids() <= threads_before)
        await until(lambda: descriptors() <= descriptors_before)

    run(main())


@compiled
def test_disk_thread_blocks_sigint_and_sigterm(tmp_path: Path) -> None:
    async def main() -> None:
        before = thread_ids()
        file = opened(tmp_path / "f")
        disk, outcomes = started()
        await written(disk, outcomes, file, b"abc", 0)
        [thread] = thread_ids() - before
        wanted = 1 << (signal.SIGINT - 1) | 1 << (signal.SIGTERM - 1)
        assert blocked_signals(thread) & wanted == wanted
        assert threading.current_thread() is threading.main_thread()
        disk.close()
        file.close()

    run(main())


def test_invalid_or_missing_library_is_not_loaded(tmp_path: Path) -> None:
    garbage = tmp_path / "garbage.so"
    garbage.write_bytes(b"\x7fELF, but of another machine")
    assert disk_thread._load(str(garbage)) is None
    assert disk_thread._load(str(tmp_path / "missing.so")) is None
    assert disk_thread._load("libc.so.6") is None


@compiled
def test_a_library_with_another_interface_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    path = str(Path(disk_thread.__file__).with_name("libdisk_thread.so"))
    disk_thread._load.cache_clear()
    monkeypatch.setattr(disk_thread, "INTERFACE", 0)
    assert disk_thread._load(path) is None
    disk_thread._load.cache_clear()


@compiled
def test_environment_variable_disables_disk_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(disk_thread.VARIABLE, raising=False)
    assert disk_thread.library() is not None
    monkeypatch.setenv(disk_thread.VARIABLE, "0")
    assert disk_thread.library() is None


@pytest.mark.slow
@compiled
def test_forked_child_does_not_touch_parents_disk_thread(tmp_path: Path) -> None:
    """In the child the thread is missing, and may have held the lock."""
    program = """
import asyncio, os, sys
from clusterconsensus.storage import disk_thread
from clusterconsensus.storage.files import RealFile

async def main():
    ended = asyncio.Event()
    disk = disk_thread.DiskThread(disk_thread.library(), lambda *outcome: ended.set())
    file = RealFile(os.open(sys.argv[1], os.O_RDWR | os.O_CREAT))
    disk.write(file, b"abc", 0)
    child = os.fork()
    disk.close() if not child else None
    if not child:
        os._exit(7)
    await ended.wait()
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    disk.close()

asyncio.run(main())
"""
    environment = {**os.environ, disk_thread.VARIABLE: ""}
    found = run_process(
        [sys.executable, "-W", "ignore", "-c", program, str(tmp_path / "f")],
        capture_output=True,
        text=True,
        timeout=60,
        env=environment,
    )
    assert (found.stdout, found.stderr) == ("7\n", "")
    assert (tmp_path / "f").read_bytes() == b"abc"


@compiled
def test_every_error_number_is_reported_as_a_failed_write(tmp_path, monkeypatch):
    take = library.disk_take

    async def main():
        file = opened(tmp_path / "f", os.O_RDONLY | os.O_CREAT)
        disk, outcomes = started()
        for number in errno.errorcode:
            monkeypatch.setattr(library, "disk_take", lambda disk, n=number: take(disk) and -n)
            seconds, error = await written(disk, outcomes, file, b"abc", 0)
            assert (seconds, error.errno) == (None, number)
        disk.close()
        file.close()

    run(main())

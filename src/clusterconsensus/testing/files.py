"""The conformance suite for storage backends that implement ``Files``.

The suite tests two kinds of crash. After a process is killed, the next process must see all its
writes, synced or not. Power failures are tested only if you implement ``lose_power``, for example
with a simulated disk or a virtual disk that reverts to its last sync.
"""

import asyncio
import multiprocessing
import os
import signal
import unittest
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from tempfile import TemporaryDirectory

from clusterconsensus.consensus.types import Member
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.storage.files import Files, LockHeldError, WritableFile
from clusterconsensus.testing.cluster import QUICK, Written
from clusterconsensus.testing.peer_process import START_SECONDS
from clusterconsensus.testing.suite import ConformanceError, Suite, require
from clusterconsensus.transport.tcp import TcpTransport
from clusterconsensus.util.platforms import refuse_on_windows

DATA = bytes(range(256)) * 5
POWER_FAILURES = 20
"""The number of seeds with which the power failure check runs."""


class FilesSuite(Suite):
    """Conformance checks for a ``Files`` implementation. Subclass it and implement ``make``::

        class TestMine(FilesSuite):
            def make(self, directory):
                return MyFiles()

    Define the subclass at module level, because one check imports it in a subprocess.
    """

    def make(self, directory: str) -> Files:
        """Create the ``Files`` implementation under test.

        Arguments:
            directory: An empty real directory, whose path the checks use. A backend that stores
                data elsewhere must create a directory with the same path.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement make()")

    def crash(self, directory: str, work: Callable[[Files, str], None]) -> Files:
        """Run ``work`` in a subprocess, and kill that process immediately afterwards.

        Returns:
            The files as the next process finds them.
        """
        refuse_on_windows()
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=_work_and_die, args=(self, directory, work), daemon=True)
        process.start()
        process.join(START_SECONDS)
        ended = process.exitcode
        process.kill()
        process.join()
        require(ended == -signal.SIGKILL, f"the writing subprocess failed with exit code {ended}")
        return self.make(directory)

    def lose_power(self, files: Files, seed: int) -> Files:
        """Simulate a power failure and reboot. Override this to enable the power failure check.

        Arguments:
            files: The backend before the failure. It is not used again.
            seed: A seed for choosing which unsynced writes survive.

        Returns:
            The backend after the reboot.
        """
        raise unittest.SkipTest("lose_power() is not implemented")

    @contextmanager
    def _fresh(self) -> Iterator[tuple[Files, str]]:
        with TemporaryDirectory(prefix="clusterconsensus-") as directory:
            yield self.make(directory), directory

    # -- the checks

    def test_what_is_written_is_read(self) -> None:
        """``read`` must return the written bytes, with zeros in gaps, and may be short only at the
        end of the file. ``create`` must truncate a file, and ``open`` must not.
        """
        with self._fresh() as (files, directory):
            path = f"{directory}/file"
            _write(files.create(path), (10, DATA), (0, bytearray(b"ab")), (1, memoryview(b"xyz")))
            expected = b"axyz" + bytes(6) + DATA
            end = len(expected)
            _expect(files.read(path), expected, "read")
            _expect(files.read(path, 3, 9), expected[3:12], "read from 3, 9 bytes")
            _expect(files.read(path, end - 2, 9), expected[-2:], "read across the end")
            _expect(files.read(path, end + 5), b"", "read past the end")
            _expect(files.size(path), end, "size")
            _write(files.open(path), (end, b"more"))
            _expect(files.read(path), expected + b"more", "read, after open and a write,")
            files.create(path).close()
            _expect(files.read(path), b"", "read, after another create,")

    def test_reserved_space_reads_as_zeros(self) -> None:
        """``reserve`` must set the file's size, and unwritten parts must read as zeros."""
        with self._fresh() as (files, directory):
            path = f"{directory}/file"
            file = files.create(path)
            file.reserve(100_000)
            file.pwrite(DATA, 50_000)
            file.close()
            expected = bytes(50_000) + DATA + bytes(50_000 - len(DATA))
            _expect(files.read(path), expected, "read, after reserve and a write,")

    def test_names_come_and_go(self) -> None:
        """Directory listings must be sorted and current, and ``rename`` must replace its target. An
        open file must stay usable after a rename.
        """
        with self._fresh() as (files, directory):
            deep = f"{directory}/deep"
            _expect(files.make_directory(deep), True, "make_directory")
            _expect(files.make_directory(deep), False, "make_directory, the second time,")
            _expect(files.is_directory(deep), True, "is_directory")
            for name in ("c", "a", "d", "b"):
                _write(files.create(f"{deep}/{name}"), (0, name.encode()))
            _expect(files.list_directory(deep), ["a", "b", "c", "d"], "list_directory")
            file = files.open(f"{deep}/a")
            files.rename(f"{deep}/a", f"{deep}/b")
            _write(file, (1, b"!"))
            _expect(files.read(f"{deep}/b"), b"a!", "read, after a rename,")
            files.remove(f"{deep}/c")
            _expect(files.list_directory(deep), ["b", "d"], "list_directory")
            _expect(files.list_directory(directory), ["deep"], "list_directory")
            require(files.free_bytes(deep) > 0, "free_bytes reported no free space")

    def test_errors_are_os_errors(self) -> None:
        """Operations on a missing file or directory must raise ``OSError``."""
        with self._fresh() as (files, directory):
            missing = f"{directory}/gone"
            for name, call in (
                ("read", lambda: files.read(missing)),
                ("size", lambda: files.size(missing)),
                ("open", lambda: files.open(missing)),
                ("remove", lambda: files.remove(missing)),
                ("rename", lambda: files.rename(missing, f"{directory}/other")),
                ("create", lambda: files.create(f"{missing}/file")),
                ("list_directory", lambda: files.list_directory(missing)),
                ("sync_directory", lambda: files.sync_directory(missing)),
            ):
                try:
                    call()
                except OSError:
                    continue
                except Exception as error:
                    raise ConformanceError(f"{name} raised {error!r}") from error
                raise ConformanceError(f"{name} did not raise for a missing path")
            _expect(files.is_directory(missing), False, "is_directory")

    def test_a_lock_has_one_holder(self) -> None:
        """``lock`` must be exclusive and raise ``LockHeldError`` instead of waiting.
        ``lock_holder`` must report whether the lock is held.
        """
        with self._fresh() as (files, directory):
            path = f"{directory}/lock"
            _expect(files.lock_holder(path), "", "lock_holder")
            lock = files.lock(path)
            with suppress(LockHeldError):
                files.lock(path)
                raise ConformanceError("a lock was acquired twice")
            require(files.lock_holder(path), "lock_holder returned no holder for a held lock")
            lock.release()
            lock.release()
            _expect(files.lock_holder(path), "", "lock_holder, after release,")
            files.lock(path).release()

    def test_a_killed_process_leaves_what_it_wrote(self) -> None:
        """``pwrite`` must not buffer in the process: after the process is killed, its writes must
        be visible and its locks released.
        """
        with TemporaryDirectory(prefix="clusterconsensus-") as directory:
            files = self.crash(directory, _leave_unsynced)
            _expect(files.list_directory(directory), ["file", "lock"], "list_directory")
            _expect(files.read(f"{directory}/file"), DATA, "read")
            _expect(files.lock_holder(f"{directory}/lock"), "", "lock_holder")
            try:
                files.lock(f"{directory}/lock").release()
            except LockHeldError as error:
                raise ConformanceError("the lock of a killed process is still held") from error

    def test_what_is_synced_outlives_a_power_failure(self) -> None:
        """``datasync`` and ``sync_directory`` must make changes durable before they return, and
        ``rename`` must be atomic.
        """
        for seed in range(POWER_FAILURES):
            with self._fresh() as (files, directory):
                path = f"{directory}/file"
                _write(files.create(path), (0, DATA), sync=True)
                files.sync_directory(directory)
                _write(files.create(f"{path}.new"), (0, DATA[::-1]), sync=True)
                files.rename(f"{path}.new", path)
                rebooted = self.lose_power(files, seed)
                names = rebooted.list_directory(directory)
                require("file" in names, f"a synced file was lost; the directory has {names}")
                found = rebooted.read(path)
                require(
                    found in (DATA, DATA[::-1]), f"synced bytes were lost; found {found[:50]!r}"
                )
                _write(rebooted.open(path), (0, b"last"), sync=True)
                rebooted = self.lose_power(rebooted, seed)
                _expect(
                    rebooted.read(path)[:4], b"last", "read, after datasync and a power failure,"
                )

    def test_a_member_lives_on_it(self) -> None:
        """The backend must store a real member's journal and snapshots, allow reads during writes,
        and return all data after a restart.
        """
        with self._fresh() as (files, directory):
            expected = [f"change {number}" * 50 for number in range(200)]

            async def live(begin: int, end: int) -> list[str]:
                member = Member("a", "127.0.0.1:0")
                async with Participant(
                    cluster="suite",
                    member=member,
                    state=Written(),
                    directory=f"{directory}/member",
                    transport=TcpTransport(member.address),
                    settings=QUICK,
                    environment=Environment(files=files),
                ) as participant:
                    if not begin:
                        await participant.init_master()
                    for change in expected[begin:end]:
                        await participant.submit(change)
                    await participant.snapshot()
                    return await participant.read(lambda state: list(state.changes))

            for begin in (0, 100):
                _expect(asyncio.run(live(begin, begin + 100)), expected[: begin + 100], "the state")


def _leave_unsynced(files: Files, directory: str) -> None:
    files.lock(f"{directory}/lock")
    files.create(f"{directory}/file").pwrite(DATA, 0)


def _work_and_die(suite: FilesSuite, directory: str, work: Callable[[Files, str], None]) -> None:
    work(suite.make(directory), directory)
    os.kill(os.getpid(), signal.SIGKILL)


def _write(
    file: WritableFile,
    *chunks: tuple[int, bytes | bytearray | memoryview],
    sync: bool = False,
) -> None:
    for offset, data in chunks:
        file.pwrite(data, offset)
    if sync:
        file.datasync()
    file.close()


def _expect(found: object, expected: object, what: str) -> None:
    require(found == expected, f"{what} returned {_short(found)}, expected {_short(expected)}")


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 100 else f"{text[:100]}... ({len(text)} characters)"

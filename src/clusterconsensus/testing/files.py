"""The conformance suite for ``Files``: does a journal keep its promises on yours?

What matters is what is left after a crash, so the suite makes two kinds of them. A process can be
killed anywhere: what it wrote must be seen by the next one, synced or not. A machine loses its
power only where you say how (``lose_power``): a simulated disk does, and so does a virtual one that
goes back to its last sync.
"""

from __future__ import annotations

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
from clusterconsensus.testing.proxies import free_address
from clusterconsensus.testing.suite import ConformanceError, Suite, require
from clusterconsensus.transport.tcp import TcpTransport

DATA = bytes(range(256)) * 5
POWER_FAILURES = 20
"""How often the power fails in a check, each time with another outcome."""


class FilesSuite(Suite):
    """Checks of ``Files``. Subclass it, and say how yours are made::

        class TestMine(FilesSuite):
            def make(self, directory):
                return MyFiles()

    One check kills another process, which gets the subclass by its name: define it at the top of a
    module.
    """

    def make(self, directory: str) -> Files:
        """Make the files of a process.

        Arguments:
            directory: An empty directory of the real file system, whose path the checks use. If
                yours are elsewhere, make one of the same path there.
        """
        raise NotImplementedError(f"{type(self).__name__} does not say how files are made")

    def crash(self, directory: str, work: Callable[[Files, str], None]) -> Files:
        """Have a process do something and be killed right behind it.

        Returns:
            The files as the next process finds them.
        """
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=_work_and_die, args=(self, directory, work), daemon=True)
        process.start()
        process.join(START_SECONDS)
        ended = process.exitcode
        process.kill()
        process.join()
        require(ended == -signal.SIGKILL, f"a process that wrote a little ended with {ended}")
        return self.make(directory)

    def lose_power(self, files: Files, seed: int) -> Files:
        """Let the machine lose its power, and start it again.

        Arguments:
            files: Are not used any more.
            seed: Another one each time: what was not synced may be there or not.

        Returns:
            The files as they are found then.
        """
        raise unittest.SkipTest("these files cannot lose their power (lose_power)")

    @contextmanager
    def _fresh(self) -> Iterator[tuple[Files, str]]:
        with TemporaryDirectory(prefix="clusterconsensus-") as directory:
            yield self.make(directory), directory

    # -- the checks

    def test_what_is_written_is_read(self) -> None:
        """Read what was written, at its offset and with zeros in between, and fewer bytes than
        asked for only at the file's end. ``create`` empties a file, ``open`` does not."""
        with self._fresh() as (files, directory):
            path = f"{directory}/file"
            _write(files.create(path), (10, DATA), (0, bytearray(b"ab")), (1, memoryview(b"xyz")))
            expected = b"axyz" + bytes(6) + DATA
            end = len(expected)
            _expect(files.read(path), expected, "read")
            _expect(files.read(path, 3, 9), expected[3:12], "read from 3, 9 bytes")
            _expect(files.read(path, end - 2, 9), expected[-2:], "read across the end")
            _expect(files.read(path, end + 5), b"", "read behind the end")
            _expect(files.size(path), end, "size")
            _write(files.open(path), (end, b"more"))
            _expect(files.read(path), expected + b"more", "read, after open and a write,")
            files.create(path).close()
            _expect(files.read(path), b"", "read, after another create,")

    def test_reserved_space_reads_as_zeros(self) -> None:
        """Give a file its size by ``reserve``, and zeros wherever nothing was written since."""
        with self._fresh() as (files, directory):
            path = f"{directory}/file"
            file = files.create(path)
            file.reserve(100_000)
            file.pwrite(DATA, 50_000)
            file.close()
            expected = bytes(50_000) + DATA + bytes(50_000 - len(DATA))
            _expect(files.read(path), expected, "read, after reserve and a write,")

    def test_names_come_and_go(self) -> None:
        """Keep names in directories, list them sorted, and replace the target of a ``rename``. A
        file that is open goes on under its new name."""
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
            require(files.free_bytes(deep) > 0, "free_bytes tells that there is no space")

    def test_errors_are_os_errors(self) -> None:
        """Raise ``OSError``, and nothing else, where a file or a directory is missing."""
        with self._fresh() as (files, directory):
            gone = f"{directory}/gone"
            for name, call in (
                ("read", lambda: files.read(gone)),
                ("size", lambda: files.size(gone)),
                ("open", lambda: files.open(gone)),
                ("remove", lambda: files.remove(gone)),
                ("rename", lambda: files.rename(gone, f"{directory}/other")),
                ("create", lambda: files.create(f"{gone}/file")),
                ("list_directory", lambda: files.list_directory(gone)),
                ("sync_directory", lambda: files.sync_directory(gone)),
            ):
                try:
                    call()
                except OSError:
                    continue
                except Exception as error:
                    raise ConformanceError(f"{name} raised {error!r}") from error
                raise ConformanceError(f"{name} of what is missing raised nothing")
            _expect(files.is_directory(gone), False, "is_directory")

    def test_a_lock_has_one_holder(self) -> None:
        """Give a lock to one holder at a time, at once or not at all (``LockHeldError``), and let
        ``lock_holder`` tell whether there is one."""
        with self._fresh() as (files, directory):
            path = f"{directory}/lock"
            _expect(files.lock_holder(path), "", "lock_holder")
            lock = files.lock(path)
            with suppress(LockHeldError):
                files.lock(path)
                raise ConformanceError("a lock was given away twice")
            require(files.lock_holder(path), "lock_holder does not tell who holds the lock")
            lock.release()
            lock.release()
            _expect(files.lock_holder(path), "", "lock_holder, after release,")
            files.lock(path).release()

    def test_a_killed_process_leaves_what_it_wrote(self) -> None:
        """Keep nothing in the process: what ``pwrite`` was given is there when the process is
        killed right behind it, and its locks are free."""
        with TemporaryDirectory(prefix="clusterconsensus-") as directory:
            files = self.crash(directory, _leave_unsynced)
            _expect(files.list_directory(directory), ["file", "lock"], "list_directory")
            _expect(files.read(f"{directory}/file"), DATA, "read")
            _expect(files.lock_holder(f"{directory}/lock"), "", "lock_holder")
            try:
                files.lock(f"{directory}/lock").release()
            except LockHeldError as error:
                raise ConformanceError("a dead process holds its lock") from error

    def test_what_is_synced_outlives_a_power_failure(self) -> None:
        """Make durable what ``datasync`` and ``sync_directory`` were called for, before they
        return; and let a ``rename`` happen or not, with nothing in between."""
        for seed in range(POWER_FAILURES):
            with self._fresh() as (files, directory):
                path = f"{directory}/file"
                _write(files.create(path), (0, DATA), sync=True)
                files.sync_directory(directory)
                _write(files.create(f"{path}.new"), (0, DATA[::-1]), sync=True)
                files.rename(f"{path}.new", path)
                left = self.lose_power(files, seed)
                names = left.list_directory(directory)
                require("file" in names, f"a synced name is gone; there is {names}")
                found = left.read(path)
                require(found in (DATA, DATA[::-1]), f"synced bytes are gone; found {found[:50]!r}")
                _write(left.open(path), (0, b"last"), sync=True)
                left = self.lose_power(left, seed)
                _expect(left.read(path)[:4], b"last", "read, after datasync and a power failure,")

    def test_a_member_lives_on_it(self) -> None:
        """Keep the journal and the snapshots of a real member, which reads while it writes, and
        give all of it back to the next one."""
        with self._fresh() as (files, directory):
            expected = [f"change {number}" * 50 for number in range(200)]

            async def live(begin: int, end: int) -> list[str]:
                member = Member("a", free_address())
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
    *pieces: tuple[int, bytes | bytearray | memoryview],
    sync: bool = False,
) -> None:
    for offset, data in pieces:
        file.pwrite(data, offset)
    if sync:
        file.datasync()
    file.close()


def _expect(found: object, expected: object, what: str) -> None:
    require(found == expected, f"{what} gave {_short(found)}, not {_short(expected)}")


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 100 else f"{text[:100]}... ({len(text)} characters)"

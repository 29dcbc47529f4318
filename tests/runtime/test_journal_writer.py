"""The journal writer on real files, with and without the compiled disk thread."""

import asyncio
import errno
import threading
from pathlib import Path

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.errors import DiskFullError, StoragePoisonedError
from clusterconsensus.runtime import journal_writer
from clusterconsensus.runtime.journal_writer import JournalWriter
from clusterconsensus.runtime.worker import ThreadWorker, call
from clusterconsensus.storage import disk_thread
from clusterconsensus.storage.files import RealFile, RealFiles
from clusterconsensus.storage.journal import Journal
from clusterconsensus.verification.journals.model import ballot, entries, read_all
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import run
from tests.support.patience import until
from tests.support.programs import require_compiled
from tests.support.resources import descriptors

WAYS = ("compiled", "python")


@pytest.fixture(params=WAYS)
def way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv(disk_thread.VARIABLE, "0" if request.param == "python" else "")
    if request.param == "compiled":
        require_compiled(disk_thread.library())
    return request.param


class Bench:
    """A journal writer on real files."""

    def __init__(self, directory: Path, segment_bytes: int = 16_384) -> None:
        self.journal = Journal.open(
            RealFiles(), str(directory), disk_id="d" * 32, segment_bytes=segment_bytes
        )
        self.worker = ThreadWorker("journal")
        self.durable: list[int] = []
        self.host = FakeHost(journal=self.journal, writer=self.worker)
        self.writer = JournalWriter(self.host, self.durable.append)

    def add(self, number: int, size_bytes: int = 100) -> None:
        promised = ballot(1) if number == 1 else None
        self.writer.add(Persist(number, promised, None, entries(number, 1, size_bytes=size_bytes)))

    def write(self, number: int, size_bytes: int = 100) -> None:
        self.add(number, size_bytes)
        self.writer.flush()

    async def aclose(self) -> None:
        self.writer.stop()
        await self.writer.aclose()
        await call(self.worker, lambda: self.journal.close(0))
        await self.worker.aclose()


SIZES = (0, 1, 100, 5_000, 3, 20_000, 300_000, 77)


async def fill(directory: Path) -> None:
    """Small units and large ones, one after the other, through several segments."""
    bench = Bench(directory)
    for number, size in enumerate(SIZES, 1):
        bench.write(number, size)
        await until(lambda number=number: bench.durable[-1:] == [number])
    bench.add(len(SIZES) + 1)
    bench.write(len(SIZES) + 2)  # both in one write
    await until(lambda: bench.durable[-1] == len(SIZES) + 2)
    assert not bench.host.failures
    await bench.aclose()


def test_written_entries_can_be_read_back(way: str, tmp_path: Path) -> None:
    run(fill(tmp_path))
    found = Journal.open(RealFiles(), str(tmp_path), disk_id="d" * 32, segment_bytes=16_384)
    assert [len(entry.payload) for entry in read_all(found)] == [*SIZES, 100, 100]
    assert found.recovered.clean
    found.close(0)


def test_compiled_and_python_writers_produce_identical_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(disk_thread.VARIABLE, "")
    require_compiled(disk_thread.library())
    for name in WAYS:
        (tmp_path / name).mkdir()
    run(fill(tmp_path / "compiled"))
    monkeypatch.setenv(disk_thread.VARIABLE, "0")
    run(fill(tmp_path / "python"))
    names = sorted(path.name for path in (tmp_path / "python").iterdir())
    assert names == sorted(path.name for path in (tmp_path / "compiled").iterdir())
    assert len(names) > 3
    for name in names:
        assert (tmp_path / "compiled" / name).read_bytes() == (
            tmp_path / "python" / name
        ).read_bytes()


def test_failed_write_poisons_the_writer(way: str, tmp_path: Path) -> None:
    async def main() -> None:
        bench = Bench(tmp_path)
        bench.write(1)
        await until(lambda: bench.durable == [1])
        file = bench.journal.file
        assert isinstance(file, RealFile)
        file.close()
        bench.write(2)
        await until(lambda: bool(bench.host.failures))
        # Preparing the next file may hit the same error unless the writer is stopped.
        for error in bench.host.failures:
            assert isinstance(error, StoragePoisonedError)
            assert "offset" in str(error)
        assert bench.durable == [1]
        await bench.aclose()

    run(main())


def test_entries_stay_in_order_after_full_disk(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a copy-on-write file system, a write into preallocated space may fail."""
    monkeypatch.setattr(journal_writer, "DISK_FULL_PAUSE_SECONDS", 0.01)

    async def main() -> None:
        bench = Bench(tmp_path)
        bench.write(1)
        await until(lambda: bench.durable == [1])
        whole = bench.journal.settle
        refusals = [OSError(errno.ENOSPC, "no space")]

        def settle(write, error=None):
            whole(write, refusals.pop() if refusals else error)

        bench.journal.settle = settle
        bench.write(2)
        bench.write(3)
        await until(lambda: bench.durable[-1] == 3)
        assert [type(each) for each in bench.host.shortages if each] == [DiskFullError]
        assert [entry.seq for entry in read_all(bench.journal)] == [1, 2, 3]
        await bench.aclose()

    run(main())


def test_close_waits_for_running_call_and_drops_queued_writes(way: str, tmp_path: Path) -> None:
    async def main() -> None:
        bench = Bench(tmp_path, segment_bytes=65_536)  # no file is due
        gate, seen = threading.Event(), []
        bench.write(1)
        bench.writer.call(
            lambda: (gate.wait(30), bench.journal.statistics()["last_sequence"])[1],
            lambda last, error: seen.append((last, error)),
        )
        bench.write(2)
        await until(lambda: bench.durable == [1])
        closing = asyncio.ensure_future(bench.aclose())
        await asyncio.sleep(0)
        assert not closing.done()
        gate.set()
        await closing
        assert not seen  # nothing is reported after `stop`
        assert bench.durable == [1]

    run(main())
    found = Journal.open(RealFiles(), str(tmp_path), disk_id="d" * 32, segment_bytes=16_384)
    assert [entry.seq for entry in read_all(found)] == [1]
    found.close(0)


def test_idle_writer_releases_its_file_descriptors(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_writer, "IDLE_SECONDS", 0.0)

    async def main() -> None:
        bench = Bench(tmp_path, segment_bytes=65_536)
        before = descriptors()
        for number in (1, 2):
            bench.write(number)
            await until(lambda number=number: bench.durable[-1:] == [number])
            bench.writer.persist_commit(0)
            await until(lambda: descriptors() <= before)
        await bench.aclose()

    run(main())


def test_small_writes_continue_while_next_segment_is_prepared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(disk_thread.VARIABLE, "")
    require_compiled(disk_thread.library())
    monkeypatch.setattr(Journal, "prepare_due", True)
    gate = threading.Event()
    prepare = Journal.prepare_next
    monkeypatch.setattr(Journal, "prepare_next", lambda self: gate.wait(30) and prepare(self))

    async def main() -> None:
        bench = Bench(tmp_path)
        for number in (1, 2, 3):
            bench.write(number)
            await until(lambda number=number: bench.durable[-1:] == [number])
        bench.write(4, 20_000)  # needs the file that is being made
        bench.write(5)
        await asyncio.sleep(0)
        assert bench.durable == [1, 2, 3]
        gate.set()
        await until(lambda: bench.durable[-1] == 5)
        await bench.aclose()
        assert [entry.seq for entry in bench_entries(tmp_path)] == [1, 2, 3, 4, 5]

    run(main())


def bench_entries(directory: Path) -> list:
    found = Journal.open(RealFiles(), str(directory), disk_id="d" * 32, segment_bytes=16_384)
    entries_found = read_all(found)
    found.close(0)
    return entries_found

"""Disks that are full, fail or hang, and state machines that are not deterministic."""

import asyncio
from pathlib import Path
from typing import Any

import msgspec
import pytest

from clusterconsensus import (
    Context,
    NotAppliedError,
    OutcomeUnknownError,
    ParticipantClosedError,
    StoragePoisonedError,
    Trouble,
)
from clusterconsensus.settings import KIB
from tests.participant.helpers import (
    FAST,
    STEADY,
    Book,
    FaultyFiles,
    Told,
    cluster,
    error_of,
    reader_of,
    run,
)
from tests.support.patience import until

SMALL = msgspec.structs.replace(
    STEADY,
    segment_bytes=64 * KIB,
    max_change_bytes=16 * KIB,
    max_batch_bytes=16 * KIB,
    retry_seconds=0.2,
)
TEXT = "x" * 10_000


def test_single_member_resumes_after_full_disk(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, settings=SMALL) as held:
            files = FaultyFiles()
            a = await held.start("a", files=files)
            reader = await reader_of(a)
            await a.init_master()
            files.full = True
            acknowledged = 0
            error: BaseException | None = None
            while error is None:
                try:
                    await a.submit(TEXT, timeout=1)
                    acknowledged += 1
                except (NotAppliedError, OutcomeUnknownError) as caught:
                    error = caught
            assert acknowledged > 0
            await until(lambda: a.status().disk_full)
            assert [event.code for event in reader.of(Trouble)] == ["disk_full"]
            assert len(a.state.history) == acknowledged
            files.full = False
            assert isinstance(error, OutcomeUnknownError)
            assert await a.retry(error) == len(TEXT)
            assert not a.status().disk_full
            assert await a.submit(["x", 1]) == 1
            assert len(a.state.history) == acknowledged + 2
            await held.stop("a")
            await reader.task
            await held.start("a")
            assert await held["a"].read(lambda book: len(book.history)) == acknowledged + 2

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("place", ["master", "follower"])
def test_full_disk_on_one_member_does_not_stop_cluster(tmp_path: Path, place: str) -> None:
    async def main() -> None:
        settings = msgspec.structs.replace(
            SMALL, disk_timeout_seconds=0.3, election_timeout_seconds=0.6
        )
        async with cluster(tmp_path, settings=settings) as held:
            files = FaultyFiles()
            for name in "abc":
                await held.start(name, files=files if name == "a" else None)
            first = "a" if place == "master" else "b"
            await held[first].init_master()
            for name in "abc":
                await held[first].add_participant(held.member(name))
            files.full = True
            for number in range(12):
                assert await held["abc"[number % 3]].submit(TEXT) == len(TEXT)
            await until(lambda: held["a"].status().disk_full)
            assert not held["a"].is_master or place == "master"
            assert await held["c"].submit(TEXT) == len(TEXT)
            assert await held["b"].read(lambda book: len(book.history)) == 13
            files.full = False
            await until(lambda: not held["a"].status().disk_full)
            assert await held["a"].read(lambda book: len(book.history)) == 13
            await held.settled()

    run(main())


@pytest.mark.slow
def test_member_with_full_disk_can_be_added_once_space_is_freed(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a", settings=SMALL) as held:
            files = FaultyFiles()
            b = await held.start("b", files=files)
            files.full = True
            error = await error_of(held["a"].add_participant(held.member("b"), timeout=1))
            assert "b" in str(error)
            await until(lambda: b.status().disk_full)
            files.full = False
            await held["a"].add_participant(held.member("b"))
            assert await b.submit(["x", 1]) == 1
            assert not b.status().disk_full

    run(main())


def test_a_failed_sync_stops_the_participant_and_loses_nothing_acknowledged(tmp_path: Path) -> None:
    """W2, C-5."""

    async def main() -> None:
        async with cluster(tmp_path) as held:
            files = FaultyFiles()
            a = await held.start("a", files=files)
            await a.init_master()
            acknowledged = 0
            for _ in range(20):
                acknowledged = await a.submit(["x", 1])
            files.failing = True
            assert isinstance(await error_of(a.submit(["x", 1])), OutcomeUnknownError)
            files.failing = False
            for _ in range(2):
                assert isinstance(await error_of(a.wait_closed()), StoragePoisonedError)
            error = await error_of(a.submit(["x", 1]))
            assert isinstance(error, ParticipantClosedError)
            assert isinstance(error.__cause__, StoragePoisonedError)
            await held.start("a")
            assert await held["a"].read(lambda book: book.items["x"]) in (
                acknowledged,
                acknowledged + 1,
            )

    run(main())


def test_sync_failure_propagates_from_async_with(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            files = FaultyFiles()

            async def block() -> None:
                async with held.make("a", files=files) as a:
                    await a.init_master()
                    files.failing = True
                    await asyncio.wait([asyncio.ensure_future(error_of(a.submit(["x", 1])))])

            assert isinstance(await error_of(block()), StoragePoisonedError)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("place", ["master", "follower"])
def test_sync_failure_on_one_member_does_not_stop_cluster(tmp_path: Path, place: str) -> None:
    async def main() -> None:
        async with cluster(tmp_path, settings=FAST) as held:
            files = FaultyFiles()
            reported = Told()
            for name in "abc":
                if name == "a":
                    await held.start(name, files=files, handler=reported)
                else:
                    await held.start(name)
            first = "a" if place == "master" else "b"
            await held[first].init_master()
            for name in "abc":
                await held[first].add_participant(held.member(name))
            for number in range(1, 11):
                assert await held["abc"[number % 3]].submit(["x", 1]) == number
            files.failing = True
            assert await held["b"].submit(["x", 1]) == 11
            error = await error_of(held["a"].wait_closed())
            assert isinstance(error, StoragePoisonedError)
            assert reported.masterships.count("become") == reported.masterships.count("lose")
            assert await held["c"].submit(["x", 1]) == 12
            await held.stop("a")
            await held.start("a")
            assert await held["a"].submit(["x", 1]) == 13
            await held.settled()

    run(main())


@pytest.mark.slow
def test_a_master_whose_disk_hangs_is_replaced(tmp_path: Path) -> None:
    """C-26, E9: heartbeats do not wait for the disk, but leadership depends on it."""

    async def main() -> None:
        settings = msgspec.structs.replace(FAST, disk_timeout_seconds=0.3)
        async with cluster(tmp_path, settings=settings) as held:
            files = FaultyFiles()
            for name in "abc":
                await held.start(name, files=files if name == "a" else None)
            await held["a"].init_master()
            for name in "bc":
                await held["a"].add_participant(held.member(name))
            await held["a"].submit(["x", 1])
            files.go.clear()
            submits = [asyncio.ensure_future(held[name].submit(["x", 1])) for name in "abc"]
            await until(lambda: held["b"].is_master or held["c"].is_master)
            assert await held["b"].submit(["y", 1]) == 1
            assert not held["a"].is_master
            files.go.set()
            assert sorted(await asyncio.gather(*submits)) == [2, 3, 4]
            await held.settled()

    run(main())


# -- failures of one member's state machine (R8)


class Tired(Book):
    """Runs out of memory once."""

    tired = False

    def apply(self, change: Any, context: Context) -> Any:
        if self.tired and change == ["x", 1]:
            raise MemoryError
        return super().apply(change, context)


@pytest.mark.slow
def test_memory_error_stops_member_and_change_is_applied_after_restart(
    tmp_path: Path,
) -> None:
    """R8: it never skips."""

    async def main() -> None:
        async with cluster(tmp_path, settings=FAST) as held:
            tired = Tired()
            for name in "abc":
                await held.start(name, state=tired if name == "c" else Book())
            await held["a"].init_master()
            for name in "bc":
                await held["a"].add_participant(held.member(name))
            tired.tired = True
            assert await held["a"].submit(["x", 1]) == 1
            error = await error_of(held["c"].wait_closed())
            assert "MemoryError" in str(error)
            assert await held["b"].submit(["y", 1]) == 1
            await held.stop("c")
            await held.start("c")
            await held.settled()
            assert held["c"].state.items == {"x": 1, "y": 1}

    run(main())

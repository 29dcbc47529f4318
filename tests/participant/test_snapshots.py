"""Snapshots, compaction and catching up with a snapshot, on real sockets and files."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from clusterconsensus import Settings, SnapshotError
from clusterconsensus.runtime.status import SnapshotInstalled, SnapshotTaken, Trouble
from tests.participant.helpers import FAST, STEADY, Book, Cluster, cluster, error_of, run
from tests.support.patience import until

SMALL = msgspec.structs.replace(
    STEADY,
    snapshot_entries=50,
    keep_log_entries=5,
    segment_bytes=64 * 1024,
    log_cache_bytes=1,
    chunk_bytes=300,
    snapshot_on_close=False,
)


def files_of(held: Cluster, name: str, prefix: str) -> list[str]:
    return sorted(found for found in os.listdir(held.directory(name)) if found.startswith(prefix))


def size_of(path: str) -> int:
    return os.path.getsize(path)


async def write(held: Cluster, by: str, count: int, size: int = 2_000) -> None:
    """Submit changes, one entry each, with padding that grows the journal but not the state."""
    for number in range(count):
        await held[by].submit("y" * size if size else ["x", number])


@pytest.mark.slow
def test_cluster_restarts_from_snapshot_and_compacted_log(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=SMALL) as held:
            await write(held, "b", 160)
            for name in "abc":
                await until(lambda name=name: held[name].status().first_sequence > 50)  # type: ignore[misc]  # bound early
                assert "journal-00000001.log" not in files_of(held, name, "journal")
                await until(lambda name=name: len(files_of(held, name, "snapshot")) <= 2)  # type: ignore[misc]  # bound early
                status = held[name].status()
                assert status.snapshot_sequence > status.first_sequence
                assert status.snapshots["taken"] >= 3
            await held.settled()
            for name in "abc":
                await held.stop(name)
            for name in "abc":
                await held.start(name)
            await held.settled()
            assert len(held["a"].state.history) == 160
            assert await held["c"].submit("z") == 1

    run(main())


@pytest.mark.slow
def test_member_behind_compacted_log_installs_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=SMALL) as held:
            await write(held, "a", 10)
            await held.stop("c")
            await write(held, "a", 150)
            await until(lambda: held["a"].status().first_sequence > 60)
            await held.start("c")
            events = held["c"].events()
            await held.settled()
            assert held["c"].status().first_sequence > 60
            seen = []
            await held.stop("c")
            async for event in events:
                seen.append(type(event))
            assert SnapshotInstalled in seen
            await held.start("c")
            await held.settled()
            assert len(held["c"].state.history) == 160

    run(main())


@pytest.mark.slow
def test_snapshot_transfer_resumes_after_disconnect(tmp_path: Path) -> None:
    slow = msgspec.structs.replace(SMALL, catch_up_bytes_per_second=150_000)

    async def main() -> None:
        async with cluster(tmp_path, "abc", settings=slow) as held:
            await held.stop("c")
            await write(held, "a", 150)
            await until(lambda: held["a"].status().first_sequence > 60)
            await held.start("c")
            await until(lambda: held["c"].status().snapshots["received_bytes"] > 600)
            held.cuts.isolate("c", "a", "b")
            await asyncio.sleep(0)
            kept = held["c"].status().snapshots["received_bytes"]
            assert 600 < kept < held["c"].status().snapshots["expected_bytes"]
            held.cuts.heal()
            await until(lambda: held["c"].status().snapshots["received_bytes"] > kept)
            assert held["c"].status().snapshots["received_bytes"] > kept
            await held.settled()

    run(main())


@pytest.mark.slow
def test_new_member_catches_up_by_snapshot_and_becomes_voter(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "ab", settings=SMALL) as held:
            await write(held, "a", 150)
            await until(lambda: held["a"].status().first_sequence > 60)
            await held.start("c")
            await held["b"].add_participant(held.member("c"))
            await held.settled()
            assert held["c"].status().first_sequence > 60
            await held.stop("a")
            assert await held["c"].submit(["z", 1]) == 1

    run(main())


@pytest.mark.slow
def test_session_survives_log_compaction_and_restart(tmp_path: Path) -> None:
    """X1: what was applied once is not applied again, though only the snapshot knows of it."""

    async def main() -> None:
        settings = msgspec.structs.replace(SMALL, submit_timeout_seconds=30.0)
        async with cluster(tmp_path, "abc", settings=settings) as held:
            await write(held, "b", 3, 0)
            driver = held["b"]._driver
            assert driver is not None
            session = driver.submits.session
            await write(held, "a", 120)
            await until(lambda: held["a"].status().first_sequence > session)
            for name in "ac":
                await held.stop(name)
                await held.start(name)
            assert await held["b"].submit(["x", 1]) == 0 + 1 + 2 + 1
            assert driver.submits.session == session
            await held.settled()

    run(main())


def test_snapshot_is_taken_on_request_and_on_close(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a", settings=FAST) as held:
            await held["a"].submit(["x", 1])
            taken = await held["a"].snapshot()
            assert taken.sequence == held["a"].status().applied_sequence
            assert size_of(taken.path) == taken.size_bytes
            assert await held["a"].snapshot() == taken  # nothing has changed
            await held["a"].submit(["x", 1])
            await held.stop("a")
            assert len(files_of(held, "a", "snapshot")) == 2
            await held.start("a")
            assert held["a"].status().snapshot_sequence == held["a"].status().applied_sequence
            assert held.x("a") == 2

    run(main())


class Slow(Book):
    """A state whose snapshot takes a while to write, in another thread."""

    def snapshot(self) -> Iterator[bytes]:  # type: ignore[override]  # what State allows, not Book
        content = super().snapshot()
        for place in range(0, len(content), 10):
            yield content[place : place + 10]


class Broken(Book):
    def snapshot(self) -> bytes:
        raise RuntimeError("not today")


@pytest.mark.slow
def test_snapshot_is_consistent_under_concurrent_changes(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, settings=STEADY) as held:
            await held.start("a", state=Slow())
            await held["a"].init_master()
            for number in range(200):
                await held["a"].submit([f"k{number}", number])
            taking = asyncio.ensure_future(held["a"].snapshot())
            for number in range(200):
                await held["a"].submit([f"k{number}", 1])
            taken = await taking
            assert taken.sequence < held["a"].status().applied_sequence
            expected = dict(held["a"].state.items)
            await held["a"].aclose()
            held.running.clear()
            await held.start("a", state=Slow())
            assert held["a"].state.items == expected

    run(main())


def test_snapshot_failure_is_reported_and_member_keeps_running(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path, settings=SMALL) as held:
            await held.start("a", state=Broken())
            await held["a"].init_master()
            events = held["a"].events()
            await write(held, "a", 60)
            error = await error_of(held["a"].snapshot())
            assert isinstance(error, SnapshotError)
            assert "not today" in str(error)
            assert await held["a"].submit("z") == 1
            assert "not today" in held["a"].status().snapshot_trouble
            await held.stop("a")
            seen = [event async for event in events]
            assert any(isinstance(event, Trouble) and event.code == "snapshot" for event in seen)
            assert not any(isinstance(event, SnapshotTaken) for event in seen)

    run(main())


class Text(Book):
    def snapshot(self) -> Any:
        return repr(self.items)


class PiecesOfText(Book):
    """A state whose snapshot yields invalid chunks unless it is empty."""

    def snapshot(self) -> Any:
        return (repr(item) for item in self.items.copy().items())


@pytest.mark.parametrize("state", [Text, PiecesOfText])
def test_snapshot_returning_str_is_reported_at_first_change(
    tmp_path: Path, state: type[Book], caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as held:
            await held.start("a", state=state())
            events = held["a"].events()
            await held["a"].init_master()
            assert await held["a"].submit(["x", 1]) == 1
            event = await anext(event async for event in events if isinstance(event, Trouble))
            assert event.code == "snapshot"
            assert ".encode()" in event.detail
            reported = [message for message in caplog.messages if ".encode()" in message]
            *at_start, after_change = reported
            assert "no snapshot can be taken" in after_change
            assert len(at_start) == (state is Text), "a failure at the first start is one warning"
            await held["a"].submit(["x", 1])
            await held.stop("a")
            assert sum(".encode()" in message for message in caplog.messages) == len(reported) + 1

    run(main())


def test_invalid_log_retention_and_clock_drift_settings_are_rejected() -> None:
    with pytest.raises(ValueError, match="max_kept_log_entries"):
        Settings(keep_log_entries=10, max_kept_log_entries=5).validate()
    with pytest.raises(ValueError, match="max_clock_drift"):
        Settings(max_clock_drift=1.0).validate()

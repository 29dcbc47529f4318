"""The file that ``install`` gets, and the lifetime of what ``snapshot`` returns (S7)."""

import asyncio
import io
import json
import pickle
import sys
import tarfile
import threading

import pytest
from msgspec.structs import replace

from clusterconsensus import DamagedError
from clusterconsensus.util.chunks import Chunks
from clusterconsensus.util.streams import MAX_ALLOCATION_BYTES, install_snapshot
from tests.participant.helpers import STEADY, Book, cluster, run
from tests.support.patience import PATIENCE, until

# -- install


def as_lines(items):
    return b"".join(json.dumps(item).encode() + b"\n" for item in items.items())


def from_text(file):
    with io.TextIOWrapper(file, encoding="utf-8") as text:  # closes the file
        return dict(map(json.loads, text))


def as_tar(items):
    data, info, buffer = as_lines(items), tarfile.TarInfo("items"), io.BytesIO()
    info.size = len(data)
    with tarfile.open(fileobj=buffer, mode="w|") as archive:
        archive.addfile(info, io.BytesIO(data))
    return buffer.getvalue()


def from_tar(file):
    with tarfile.open(fileobj=file, mode="r|") as archive:
        return dict(map(json.loads, archive.extractfile(archive.next())))


def from_buffer(file):
    buffer = bytearray(1 << 20)
    size = file.readinto(buffer)
    assert (file.tell(), file.read(1)) == (size, b"")
    return pickle.loads(buffer[:size])


FORMATS = {
    "pickle": (pickle.dumps, pickle.load),
    "lines": (as_lines, lambda file: dict(map(json.loads, file))),
    "text": (as_lines, from_text),
    "tar": (as_tar, from_tar),
    "readinto": (pickle.dumps, from_buffer),
}


class Formatted(Book):
    def __init__(self, name):
        super().__init__()
        self._dump, self._load = FORMATS[name]

    def snapshot(self):
        return self._dump(self.items)

    def install(self, snapshot):
        assert isinstance(snapshot, io.BufferedIOBase)
        self.items = self._load(snapshot)


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_install_gets_a_binary_file_on_every_path(tmp_path, name):
    async def main():
        async with cluster(tmp_path) as members:
            for each in "abc":
                await members.start(each, state=Formatted(name))
            await members["a"].init_master(FORMATS[name][0]({"x": 1}))
            await members["a"].add_participant(members.member("b"))
            await members["a"].submit(["k" * 300_000, 2])  # more than one chunk
            await members["a"].add_participant(members.member("c"))
            await members.stop("a")
            await members.start("a", state=Formatted(name))
            for each in members.running.values():
                assert await each.read(lambda state: state.items) == {"x": 1, "k" * 300_000: 2}

    run(main())


def test_read_may_request_more_than_the_memory_holds():
    data, found = bytes(MAX_ALLOCATION_BYTES + 2), []
    sizes = (MAX_ALLOCATION_BYTES + 1, sys.maxsize, None)
    install_snapshot(lambda file: found.extend(len(file.read(size)) for size in sizes), data)
    assert found == [MAX_ALLOCATION_BYTES + 1, 1, 0]


def test_file_is_closed_after_install():
    kept = []
    install_snapshot(kept.append, b"data")
    assert kept[0].closed


@pytest.mark.parametrize("is_translated", [False, True])
def test_corruption_is_reported_although_install_catches_the_error(is_translated):
    class Corrupt:
        def read(self, size):
            raise DamagedError("chunk checksum mismatch")

    def install(file):
        try:
            file.readline()
        except Exception as error:
            if is_translated:
                raise ValueError("not my format") from error

    with pytest.raises(DamagedError):
        install_snapshot(install, Corrupt())


# -- overlaps


class Scratch(Book):
    """A state with one scratch file, which its snapshots and digests share."""

    def __init__(self):
        super().__init__()
        self.is_copied = False
        self.overlaps = []
        self.go = threading.Event()
        self.go.set()
        self.digests = 0

    def _enter(self, method):
        if self.is_copied:
            self.overlaps.append(method)

    def snapshot(self):
        self._enter("snapshot")
        self.is_copied = True
        return self._stream(super().snapshot())

    def state_digest(self):
        self._enter("state_digest")
        self.digests += 1
        self.is_copied = True
        return self._stream(super().snapshot())

    def _stream(self, data):
        try:
            self.go.wait(PATIENCE)
            for offset in range(len(data)):
                yield data[offset : offset + 1]
        finally:
            self.is_copied = False

    def install(self, snapshot):
        self._enter("install")
        super().install(snapshot)


async def pass_heartbeats(member, count=5):
    for _ in range(count):
        await member.read(lambda _: None)
        await asyncio.sleep(STEADY.heartbeat_seconds)


@pytest.mark.parametrize("ending", ["snapshot", "aclose"])
def test_snapshot_waits_for_the_trial_after_the_first_change(tmp_path, ending):
    async def main():
        state = Scratch()
        async with cluster(tmp_path, "a", state=state) as members:
            state.go.clear()
            await members["a"].submit(["x", 1])
            assert state.is_copied
            asyncio.get_running_loop().call_later(0.05, state.go.set)
            await getattr(members["a"], ending)()
            assert list((tmp_path / "a").glob("snapshot-*.snap"))
        assert (state.overlaps, state.is_copied) == ([], False)

    run(main())


async def pair(members):
    for name in "ab":
        await members.start(name, state=Scratch())
    await members["a"].init_master()
    await members["a"].add_participant(members.member("b"))
    await members["a"].submit(["x", 1])
    await members["a"].snapshot()
    return members["a"].state


@pytest.mark.slow
def test_digest_is_postponed_while_a_snapshot_is_read_and_changes_continue(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            state = await pair(members)
            await members["a"].submit(["x", 1])
            await until(lambda: not state.is_copied)
            state.go.clear()
            taking = asyncio.ensure_future(members["a"].snapshot())
            await until(lambda: state.is_copied)
            before = state.digests
            await members.stop("b")
            await members.start("b", state=Scratch())  # a restart calls for a comparison
            await pass_heartbeats(members["a"])
            assert await members["a"].submit(["x", 1]) == 3
            state.go.set()
            await taking
            await until(lambda: state.digests > before)
        assert state.overlaps == []

    run(main())


@pytest.mark.slow
def test_snapshot_waits_for_a_digest(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            state = await pair(members)
            await members["a"].submit(["x", 1])
            await members.stop("b")
            await until(lambda: not state.is_copied)
            state.go.clear()
            await members.start("b", state=Scratch())
            await until(lambda: state.is_copied)
            asyncio.get_running_loop().call_later(0.05, state.go.set)
            await members["a"].snapshot()
        assert state.overlaps == []

    run(main())


@pytest.mark.slow
def test_repair_waits_for_a_running_snapshot(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=replace(STEADY, snapshot_on_close=False)) as members:
            await pair(members)
            follower = members["b"]
            await follower.read(lambda _: None)
            await until(lambda: not follower.state.is_copied)
            follower.state.go.clear()
            taking = asyncio.ensure_future(follower.snapshot())
            await until(lambda: follower.state.is_copied)
            follower.state.items["x"] = 50
            await members["a"].submit(["x", 1])
            await until(lambda: follower._driver.replica.local.quarantined)
            await pass_heartbeats(members["a"])
            follower.state.go.set()
            await asyncio.wait([taking])
            taking.exception()
            await until(lambda: follower.state.items == {"x": 2})
            assert (tmp_path / "b" / "diverged.snap").exists()
        assert follower.state.overlaps == []

    run(main())


@pytest.mark.parametrize("consumed", [0, 1])
@pytest.mark.parametrize("start", [False, True])
def test_abandoned_generator_runs_its_cleanup(consumed, start):
    state = Scratch()
    chunks = Chunks(state.snapshot(), start=start)
    iterator = iter(chunks)
    for _ in range(consumed):
        next(iterator)
    assert chunks.is_open
    chunks.close()
    assert not chunks.is_open
    assert not state.is_copied

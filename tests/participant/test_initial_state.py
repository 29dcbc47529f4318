"""A member begins from a snapshot, and a cluster from the data of its first member (S9, S10)."""

import asyncio
import contextlib
import gzip
import io
import itertools
import logging
import random
import threading
import tracemalloc
from hashlib import sha256
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from clusterconsensus import (
    DirectoryNotEmptyError,
    DiskFullError,
    InvalidChangeError,
    Machine,
    Member,
    ParticipantClosedError,
    ReplayError,
    StateFailedError,
    sync,
)
from clusterconsensus.runtime.initial_state import MAX_ENTRY_BYTES, InitialState
from clusterconsensus.storage import backup, disaster_recovery
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.segments import HEADER_BYTES
from clusterconsensus.testing import TemporaryStore
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, Book, FaultyFiles, cluster, flip, make, run
from tests.support.failed_tasks import no_task_raises
from tests.support.patience import PATIENCE, until

LOG_ONLY = replace(STEADY, snapshot_on_close=False, snapshot_replay_seconds=PATIENCE)
SIZES = pytest.mark.parametrize("size", [10, MAX_ENTRY_BYTES + 1], ids=["small", "large"])


class Counted(Book):
    """A state that counts its calls. Passed to a second start, it is like a state on disk."""

    def __init__(self, size=0):
        super().__init__()
        self.items = {"k" * size: 1} if size else {}
        self.applies = self.installs = 0

    def apply(self, change, context):
        self.applies += 1
        return super().apply(change, context)

    def install(self, snapshot):
        self.installs += 1
        super().install(snapshot)


class Unsaved(Counted):
    """A state whose ``snapshot`` fails. It writes a first entry as earlier releases did."""

    error = RuntimeError("no snapshots today")

    def snapshot(self):
        if self.error is not None:
            raise self.error
        return super().snapshot()


async def items_of(member):
    return await member.read(lambda book: dict(book.items))


def files_of(members, name):
    return sorted(path.name for path in Path(members.directory(name)).glob("*.snap*"))


def warnings_of(caplog, text):
    return [each for each in caplog.records if text in each.message and each.levelname == "WARNING"]


# -- restarts


@pytest.mark.slow
@SIZES
def test_restart_without_a_later_snapshot_applies_each_change_once(tmp_path, size):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            state = Counted(size)
            await members.form("a", state=state)
            assert state.installs == 0, "the founder already has the state"
            for total in (100, 200, 300):
                assert await members["a"].submit(["x", 100]) == total
                await members.stop("a")
                await members.start("a", state=state)
                assert await items_of(members["a"]) == {"k" * size: 1, "x": total}

    run(main())


async def join_cluster_without_initial_state(members, state):
    """Give member b the log from its beginning, and stop it."""
    await members.form("a", state=Unsaved())
    await members["a"].submit(["x", 100])
    await members.start("b", state=state)
    await members["a"].add_participant(members.member("b"))
    assert await items_of(members["b"]) == {"x": 100}
    await members.stop("b")
    assert files_of(members, "b") == ["initial.snap"]


@pytest.mark.slow
def test_member_installs_its_own_initial_state_if_the_log_has_none(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            state = Counted()
            await join_cluster_without_initial_state(members, state)
            assert await items_of(await members.start("b", state=state)) == {"x": 100}

    run(main())


def test_member_that_has_lost_its_log_keeps_its_own_initial_state(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            state = Counted()
            await join_cluster_without_initial_state(members, state)
            flip(next((tmp_path / "b").glob("journal-*.log")), HEADER_BYTES + 1)
            await members.start("b", state=state)
            assert state.items == {}, "the old data must not become the initial state"

    run(main())


def recover(source, target, member, function=disaster_recovery.recover):
    ids = {"cluster_id": "c" * 32, "disk_id": "d" * 32}
    function(RealFiles(), str(source), str(target), cluster="shop", member=member, **ids)


@pytest.mark.slow
def test_recovered_directory_keeps_the_initial_state_of_its_source(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            state = Counted()
            await join_cluster_without_initial_state(members, state)
            recover(tmp_path / "b", tmp_path / "c", members.member("c"))
            assert await items_of(await members.start("c", state=state)) == {"x": 100}
            await members.stop("c")

            flip(tmp_path / "c" / "initial.snap", 30)
            with pytest.raises(ReplayError, match=r"checksum mismatch.* delete .*initial\.snap"):
                await members.start("c", state=state)
            (tmp_path / "c" / "initial.snap").unlink()
            assert await items_of(await members.start("c")) == {"x": 100}
            assert files_of(members, "c") == [], "only a first start may trust the object"

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("founder", [Unsaved(), Counted(10), Counted(MAX_ENTRY_BYTES)])
def test_restored_backup_begins_from_a_snapshot(tmp_path, founder):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await members.form("a", state=founder)
            await members["a"].submit(["x", 100])
            await members.stop("a")
            backup.save(RealFiles(), members.directory("a"), str(tmp_path / "backup"))
            recover(
                tmp_path / "backup", tmp_path / "b", members.member("b"), disaster_recovery.restore
            )
            state = Counted()
            for _ in range(2):
                assert await items_of(await members.start("b", state=state)) == founder.items
                await members.stop("b")

    run(main())


def test_start_before_any_cluster_trusts_the_object_again(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await members.start("a", state=Counted(1))
            await members.stop("a")
            await members.form("a", state=Counted(2))
            assert await items_of(members["a"]) == {"kk": 1}

    run(main())


def test_initial_file_is_removed_when_the_log_no_longer_begins_there(tmp_path):
    async def main():
        async with cluster(tmp_path, "a") as members:
            await members["a"].submit(["x", 1])
            await members.start("b")
            await members["a"].add_participant(members.member("b"))
            await members["b"].submit(["x", 1])
            await items_of(members["b"])
            await members["b"].snapshot()
            await until(lambda: "initial.snap" not in files_of(members, "b"))
            await members["a"].snapshot()
            assert "initial.snap" in files_of(members, "a"), "the fallback for corrupt snapshots"

    run(main())


def test_store_saves_no_initial_state():
    async def main():
        async with TemporaryStore() as store:
            await store.put("k", "v")
            parts = store.participant._driver.parts
            assert not parts.store.has_initial
            assert not parts.replica.local.has_custom_state
            assert parts.replica.local.log.committed_configuration(1)[1].initial is None

    run(main())


class Lines:
    """A state that reads the snapshot of the empty list as one line, which ``parse`` may refuse."""

    def __init__(self, parse):
        self.parse = parse
        self.rows = []

    def apply(self, change, context):
        self.rows.append(self.parse(change))
        return len(self.rows)

    def snapshot(self):
        yield "\n".join(map(str, self.rows)).encode()

    def install(self, snapshot):
        self.rows = [self.parse(line) for line in snapshot.read().decode().split("\n")]


class Zipped(Lines):
    """No two of its snapshots are equal, because gzip writes a timestamp."""

    clock = itertools.count()

    def snapshot(self):
        return gzip.compress(b"".join(super().snapshot()), mtime=next(self.clock))

    def install(self, snapshot):
        super().install(io.BytesIO(gzip.decompress(snapshot.read())))


class Wordy(Zipped):
    """Its errors name a temporary file, and an address that is reused after the first."""

    address = 0x7F10

    def install(self, snapshot):
        source = f"<File tmp{next(self.clock)} at {self.address:#x}>"
        self.address = 0x7F20
        try:
            super().install(snapshot)
        except ValueError as error:
            raise ValueError(f"{source}: {error}") from None


@pytest.mark.slow_with(names=["ab"])
@pytest.mark.parametrize(
    ("kind", "parse"),
    [(Lines, int), (Lines, str), (Zipped, int), (Wordy, int)],
    ids=["raises", "misreads", "varies", "error_varies"],
)
@pytest.mark.parametrize("names", ["a", "ab"], ids=["first_entry", "snapshot_for_a_join"])
def test_state_that_cannot_install_its_empty_snapshot_restarts(tmp_path, kind, parse, names):
    async def main():
        async with cluster(tmp_path, "a", state=kind(parse), settings=LOG_ONLY) as members:
            for name in names[1:]:
                await members.start(name, state=kind(parse))
                await members["a"].add_participant(members.member(name))
            await members["a"].submit("7")
            last = names[-1]
            await members.stop(last)
            member = await members.start(last, state=kind(parse))
            assert await member.read(lambda lines: lines.rows) == [parse("7")]
            assert "diverged.snap" not in files_of(members, last)

    run(main())


class Destructive(Zipped):
    def install(self, snapshot):
        del self.rows
        super().install(snapshot)


@pytest.mark.parametrize(
    ("kind", "initial", "passed"),
    [(Zipped, [], [7]), (Zipped, ["a"], []), (Wordy, ["a"], []), (Destructive, [], [])],
    ids=["object_has_data", "cluster_has_data", "varying_error_differs", "object_is_damaged"],
)
def test_refused_initial_state_fails_the_start_if_the_object_differs(
    tmp_path, kind, initial, passed
):
    def holding(rows):
        state = kind(int)
        state.rows = list(rows)
        return state

    async def main():
        async with cluster(tmp_path, "a", state=holding(initial), settings=LOG_ONLY) as members:
            await members["a"].submit("7")
            await members.stop("a")
            with pytest.raises(ReplayError, match="initial state cannot be installed"):
                await members.start("a", state=holding(passed))

    run(main())


def test_own_initial_state_is_not_installed_into_an_equal_object(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await join_cluster_without_initial_state(members, Counted())
            member = await members.start("b", state=Counted())
            assert (await items_of(member), member.state.installs) == ({"x": 100}, 0)

    run(main())


# -- new members


@pytest.mark.slow
def test_new_member_gets_a_snapshot_and_not_the_log(tmp_path):
    async def main():
        # A new member's first read waits for a comparison, which must not wait for a timeout.
        settings = replace(LOG_ONLY, election_timeout_seconds=10 * PATIENCE)
        async with cluster(tmp_path, "a", settings=settings) as members:
            await members["a"].submit_all([["x", 1]] * 5)
            for name in "bc":
                joiner = await members.start(name, state=Counted())
                await joiner.join(members.member("a").address)
                assert await items_of(joiner) == {"x": 5}
                assert (joiner.state.installs, joiner.state.applies) == (1, 0)
            assert len(files_of(members, "a")) == 2, "one snapshot serves both"

    run(main())


@SIZES
@pytest.mark.parametrize("is_loaded_after_start", [False, True])
def test_preloaded_data_reaches_an_added_member(tmp_path, size, is_loaded_after_start):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            first = await members.start("a", state=Counted(0 if is_loaded_after_start else size))
            first.state.items = {"k" * size: 1}
            await first.init_master()
            await members.start("b")
            await first.add_participant(members.member("b"))
            assert await items_of(members["b"]) == {"k" * size: 1}

    run(main())


@contextlib.asynccontextmanager
async def listed(base, states):
    with contextlib.closing(Ports()) as ports:
        addresses = {name: ports.take() for name in states}
        async with contextlib.AsyncExitStack() as stack:
            yield [
                await stack.enter_async_context(
                    make(base, name, addresses, state=state, settings=LOG_ONLY)
                )
                for name, state in states.items()
            ]


@pytest.mark.slow
@SIZES
def test_preloaded_data_reaches_the_listed_members(tmp_path, size, caplog):
    async def main():
        states = {"c": Counted(), "b": Counted(), "a": Counted(size)}
        async with listed(tmp_path, states) as members:
            await members[0].submit(["x", 1])
            for member in members:
                assert await items_of(member) == {"k" * size: 1, "x": 1}
        assert not warnings_of(caplog, "initial state")

    run(main())


def test_listed_member_warns_when_its_preloaded_data_is_replaced(tmp_path, caplog):
    async def main():
        async with listed(tmp_path, {"a": Counted(), "b": Counted(10)}) as members:
            assert await items_of(members[1]) == {}
        assert len(warnings_of(caplog, "replaces this member's own")) == 1

    run(main())


@pytest.mark.parametrize("preloaded", ["", "x" * 100], ids=len)
def test_shorter_snapshot_of_an_older_founder_is_no_loss(tmp_path, caplog, monkeypatch, preloaded):
    class Shop(Machine):
        name: str = ""

    def as_in_0_17(self, event, *names, attach_to=InitialState.attach_to):
        event = attach_to(self, event, *names)
        content = msgspec.msgpack.decode(event.initial)
        del content["(metadata)"]["(atomic)"]["atomic"][2:]
        return replace(event, initial=msgspec.msgpack.encode(content))

    async def main():
        states = {"a": Shop(), "b": Shop()}
        states["b"].name = preloaded
        async with listed(tmp_path, states) as members:
            assert await members[1].read(lambda shop: shop.name) == ""
        assert len(warnings_of(caplog, "replaces this member's own")) == bool(preloaded)

    monkeypatch.setattr(InitialState, "attach_to", as_in_0_17)
    run(main())


def test_new_member_gets_the_initial_values_of_the_founder(tmp_path):
    class Shop(Machine):
        vat: int = 19

    class LaterShop(Machine):
        vat: int = 21

    async def main():
        async with cluster(tmp_path, "a", state=Shop(), settings=LOG_ONLY) as members:
            await members.start("b", state=LaterShop())
            await members["a"].add_participant(members.member("b"))
            assert await members["b"].read(lambda shop: shop.vat) == 19

    run(main())


# -- failures


def test_failed_first_snapshot_is_one_warning_and_new_members_get_the_log(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path, "a", state=Unsaved(), settings=LOG_ONLY) as members:
            [warning] = [each for each in caplog.records if each.levelno >= logging.WARNING]
            assert "other members may not get the data" in warning.message
            assert "no snapshots today" in warning.message
            await members["a"].submit(["x", 1])
            await (await members.start("b", state=Counted())).join(members.member("a").address)
            assert await items_of(members["b"]) == {"x": 1}
            assert members["b"].state.applies == 1

    run(main())


def test_oversized_state_can_start_but_cannot_create_a_cluster(tmp_path, caplog):
    async def main():
        async with cluster(
            tmp_path, settings=replace(STEADY, max_snapshot_bytes=2 << 20)
        ) as members:
            first = await members.start("a", state=Counted(2 << 20))
            assert warnings_of(caplog, "exceeds max_snapshot_bytes")
            with pytest.raises(InvalidChangeError, match="exceeds max_snapshot_bytes"):
                await first.init_master()

    run(main())


def test_failure_of_the_host_in_the_first_snapshot_fails_the_start(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            state = Unsaved()
            state.error = StateFailedError("the volume is gone")
            with pytest.raises(StateFailedError, match="the volume is gone"):
                await members.start("a", state=state)

    run(main())


# -- init_master with a file


def encoded(size):
    return msgspec.msgpack.encode({"k" * size: 1})


class Trickle(io.RawIOBase):
    """A pipe that returns short reads, and can be held up."""

    def __init__(self, data):
        self._data = io.BytesIO(data)
        self.is_read = threading.Event()
        self.go = threading.Event()
        self.go.set()

    def read(self, size=-1):
        self.is_read.set()
        self.go.wait(PATIENCE)
        return self._data.read(min(size, 5_000))


@pytest.mark.slow
@SIZES
@pytest.mark.parametrize("wrap", [bytes, Trickle])
def test_given_snapshot_reaches_new_members_and_survives_a_restart(tmp_path, size, wrap):
    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            first = await members.start("a", state=Counted())
            await first.init_master(wrap(encoded(size)))
            assert (await items_of(first), first.state.installs) == ({"k" * size: 1}, 1)
            await members.stop("a")
            await members.start("a")
            await (await members.start("b")).join(members.member("a").address)
            assert await members["b"].submit(["k" * 10, 1]) == 1 + (size == 10)
            await members.settled()

    run(main())


class Hashed:
    """A state of any size that keeps only its hash."""

    digest = b""

    def apply(self, change, context):
        return self.digest

    def snapshot(self):
        return b""

    def install(self, snapshot):
        digest = sha256()
        while chunk := snapshot.read(65_536):
            digest.update(chunk)
        self.digest = digest.digest()


@pytest.mark.slow
def test_blocking_init_master_streams_a_file_in_bounded_memory(tmp_path):
    block, digest = random.Random(1).randbytes(1 << 20), sha256()
    with (tmp_path / "data").open("wb") as file:
        for _ in range(32):
            file.write(block)
            digest.update(block)
    with contextlib.closing(Ports()) as ports, (tmp_path / "data").open("rb") as file:
        options = {"cluster": "shop", "directory": tmp_path / "a", "settings": LOG_ONLY}
        options["member"] = Member("a", ports.take())
        with sync.Participant(state=Hashed(), **options) as member:
            tracemalloc.start()
            try:
                member.init_master(file)
                assert tracemalloc.get_traced_memory()[1] < 8 << 20
            finally:
                tracemalloc.stop()
            assert not file.closed
            assert [path.name[:8] for path in (tmp_path / "a").glob("*.snap")] == ["snapshot"]
        with sync.Participant(state=Hashed(), **options) as member:
            assert member.submit(None) == digest.digest()


class Broken(Trickle):
    def read(self, size=-1):
        return super().read(size) or open("/does/not/exist", "rb")


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (lambda: "data.bin", "must be bytes or a binary file"),
        (lambda: io.StringIO("text"), "returned str, not bytes"),
        (lambda: Broken(encoded(MAX_ENTRY_BYTES)), "failed to read the snapshot: FileNotFound"),
        (lambda: b"\xc1", "failed to install the snapshot of 1 bytes"),
        (lambda: bytes(MAX_ENTRY_BYTES + 1), "failed to install the snapshot of 262145 bytes"),
        (lambda: encoded(2 << 20), r"exceeds max_snapshot_bytes \(2097152\)"),
    ],
)
def test_unusable_snapshot_is_refused_and_creates_no_cluster(tmp_path, given, message):
    async def main():
        settings = replace(STEADY, max_snapshot_bytes=2 << 20)
        async with cluster(tmp_path, settings=settings) as members:
            first = await members.start("a")
            with pytest.raises(InvalidChangeError, match=message):
                await first.init_master(given())
            assert not first.status().cluster_id
            await first.init_master(encoded(1))
            assert await items_of(first) == {"k": 1}

    run(main())


def test_init_master_on_a_full_disk_can_be_repeated(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            files = FaultyFiles()
            first = await members.start("a", state=Counted(MAX_ENTRY_BYTES), files=files)
            files.full = True
            with pytest.raises(DiskFullError):
                await first.init_master()
            files.full = False
            await first.init_master()
            await (await members.start("b")).join(members.member("a").address)
            assert await items_of(members["b"]) == first.state.items

    run(main())


async def held_init_master(member):
    file = Trickle(encoded(MAX_ENTRY_BYTES))
    file.go.clear()
    task = asyncio.ensure_future(member.init_master(file))
    await until(file.is_read.is_set)
    return file, task


@no_task_raises("Founder._create")
def test_cancelled_init_master_stops_reading_and_can_be_repeated(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            first = await members.start("a", state=Counted())
            file, task = await held_init_master(first)
            with pytest.raises(DirectoryNotEmptyError, match="already being created"):
                await first.init_master()
            task.cancel()
            await asyncio.wait([task])
            file.go.set()
            await first.init_master(encoded(1))
            assert (await items_of(first), first.state.installs) == ({"k": 1}, 1)

    run(main())


def test_close_during_init_master_leaves_a_directory_without_a_cluster(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            first = await members.start("a")
            file, task = await held_init_master(first)
            closing = asyncio.ensure_future(members.stop("a"))
            await until(lambda: first._opened.founder._is_aborted)
            file.go.set()
            await closing
            with pytest.raises(ParticipantClosedError):
                await task
            await members.form("a")
            assert await items_of(members["a"]) == {}

    run(main())

"""When and where a member calls ``open`` and ``close``, and which stops leave no bookmark (S8)."""

import asyncio
import errno
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from clusterconsensus import (
    DiskState,
    EventHandler,
    Machine,
    SettingsError,
    SnapshotError,
    StateFailedError,
    StorageError,
    TransportError,
)
from clusterconsensus.consensus import events
from clusterconsensus.runtime.disk_state import custodian
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.files import RealFiles
from tests.harness.forks import Fork
from tests.participant.helpers import STEADY, FaultyFiles, cluster, error_of, run
from tests.runtime.disk_state.helpers import (
    AMOUNTS,
    driver_of,
    has_resumed,
    rebuilds,
    running,
    snapshots_in,
    stopped,
)
from tests.runtime.disk_state.states import Ledger
from tests.support.patience import PATIENCE, until

UNCLEAN = "did not stop cleanly"


class Hooked(Ledger):
    """A ledger that calls a function before some of its methods."""

    def __init__(self, **hooks):
        super().__init__()
        self.hooks = hooks

    def before(self, method):
        self.hooks.get(method, int)()

    def open(self, directory):
        self.before("open")
        super().open(directory)

    def close(self):
        try:
            self.before("close")
        finally:
            super().close()

    def apply(self, change, context):
        self.before("apply")
        return super().apply(change, context)

    def install(self, snapshot):
        self.before("install")
        super().install(snapshot)


class Gate:
    """Blocks a worker until it is opened."""

    def __init__(self):
        self.is_reached = False
        self._opened = threading.Event()
        self.open = self._opened.set

    def __call__(self):
        self.is_reached = True
        self._opened.wait(PATIENCE)


def raising(error):
    def fail():
        raise error

    return fail


def is_locked(directory):
    return bool(RealFiles().lock_holder(f"{directory}/lock"))


def test_open_and_close_run_once_on_workers_and_enclose_all_other_calls(tmp_path, caplog):
    threads = []

    def note():
        threads.append(threading.current_thread())

    async def main():
        async with stopped(tmp_path, make_state=lambda: state):
            pass

    state = Hooked(open=note, close=note)
    run(main())
    assert [state.calls[0], state.calls[-1]] == ["open", "close"]
    assert len(threads) == 2
    assert threading.main_thread() not in threads
    assert "rebuilding" not in caplog.text, "a new member has nothing to rebuild"


class WithoutOpen(Ledger):
    open = DiskState.open


class AsyncClose(Ledger):
    async def close(self):
        pass


class YieldingOpen(Ledger):
    def open(self, directory):
        yield


class OpenWithoutDirectory(Ledger):
    def open(self):
        pass


class Both(Machine, DiskState):
    def open(self, directory):
        pass


class DigestIsText(Ledger):
    def state_digest(self):
        return ["text"]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (WithoutOpen, "must define open"),
        (AsyncClose, "close is an 'async def'"),
        (YieldingOpen, "open contains 'yield'"),
        (OpenWithoutDirectory, r"is called with \(directory\)"),
        (Both, "both a Machine and a DiskState"),
        (DigestIsText, "must return bytes"),
    ],
)
def test_invalid_class_is_refused(tmp_path, kind, text):
    async def main():
        async with cluster(tmp_path) as members:
            with pytest.raises(SettingsError, match=text):
                await members.start("a", state=kind())

    run(main())


def test_state_that_does_not_inherit_keeps_its_methods_and_directory(tmp_path):
    class Plain:
        apply = install = open = close = lambda *_: pytest.fail("must not be called")

        def snapshot(self):
            return b""

    async def main():
        async with cluster(tmp_path) as members:
            await members.start("a", state=Plain())

    (tmp_path / "a" / "state").mkdir(parents=True)
    (tmp_path / "a" / "state" / "own").touch()
    run(main())
    assert (tmp_path / "a" / "state" / "own").exists()


def test_member_on_a_simulated_disk_leaves_real_files_alone(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            with pytest.raises(StorageError, match="not on the real file system"):
                await members.start("a", state=Ledger(), files=Disk())

    (tmp_path / "a" / "state").mkdir(parents=True)
    (tmp_path / "a" / "state" / "own").touch()
    run(main())
    assert (tmp_path / "a" / "state" / "own").exists()


def test_member_with_encrypted_files_resumes(tmp_path):
    class Inverted(RealFiles):
        """Stores the identity with all bits flipped."""

        def read(self, path, offset=0, size=None):
            data = super().read(path, offset, size)
            return inverted(data) if path.endswith("identity") else data

        def rename(self, source, target):
            if target.endswith("identity"):
                Path(source).write_bytes(inverted(Path(source).read_bytes()))
            super().rename(source, target)

    def inverted(data):
        return bytes(255 - byte for byte in data)

    async def main():
        async with cluster(tmp_path, "a", state=Ledger(), files=Inverted()) as members:
            await members["a"].submit(4)
            await members.stop("a")
            member = await members.start("a", state=Ledger(), files=Inverted())
            assert has_resumed(member)
            assert driver_of(member).parts.store.has_initial

    run(main())


def test_state_serves_one_participant_at_a_time(tmp_path):
    async def main():
        async with running(tmp_path) as members:
            state = members["a"].state
            for _ in range(2):  # the refused start must not release the state
                with pytest.raises(SettingsError, match="in use by another participant"):
                    await members.start("b", state=state)
            assert "close" not in state.calls
            await members.stop("a")
            state.calls.clear()
            member = await members.start("a", state=state)
            assert has_resumed(member)
            assert await member.read(Ledger.amounts) == AMOUNTS

    run(main())


@pytest.mark.parametrize("error", [ValueError("old format"), SystemExit(3)], ids=type)
def test_open_that_fails_on_existing_files_leads_to_a_rebuild(tmp_path, caplog, error):
    def fail_once():
        del state.hooks["open"]
        raise error

    async def main():
        async with stopped(tmp_path) as members:
            member = await members.start("a", state=state)
            assert await member.read(Ledger.amounts) == AMOUNTS
            assert state.calls[:2] == ["open", "install"]

    state = Hooked(open=fail_once)
    run(main())
    assert f"because Hooked.open raised {type(error).__name__}: {error}" in caplog.text


def test_open_that_always_fails_ends_the_start_and_loses_nothing(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path) as members:
            state = Hooked(open=raising(OSError("no volume")))
            with pytest.raises(StateFailedError, match="open raised OSError: no volume"):
                await members.start("a", state=state)
            assert state.calls == []
            await rebuilds(members, caplog, UNCLEAN)

    run(main())


def test_failed_install_at_the_start_closes_the_state(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path) as members:
            (tmp_path / "a" / "bookmark").unlink()
            state = Hooked(install=raising(StateFailedError("full")))
            with pytest.raises(StateFailedError, match="full"):
                await members.start("a", state=state)
            assert state.calls == ["open", "close"]
            await rebuilds(members, caplog, UNCLEAN)

    run(main())


def test_start_that_cannot_listen_keeps_the_files_usable(tmp_path):
    async def main():
        async with stopped(tmp_path) as members:
            host, port = members.member("a").address.split(":")
            async with await asyncio.start_server(print, host, int(port)):
                assert isinstance(
                    await error_of(members.start("a", state=Ledger())), TransportError
                )
            assert has_resumed(await members.start("a", state=Ledger()))

    run(main())


@pytest.mark.slow
def test_start_cancelled_in_open_closes_the_state_before_it_unlocks(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(custodian, "SLOW_SECONDS", 0.01)

    async def main():
        async with stopped(tmp_path) as members:
            gate, locks = Gate(), []
            state = Hooked(open=gate, close=lambda: locks.append(is_locked(tmp_path / "a")))
            start = asyncio.create_task(members.start("a", state=state))
            await until(lambda: gate.is_reached and "still waiting for Hooked.open" in caplog.text)
            start.cancel()
            await asyncio.sleep(0)
            gate.open()
            await asyncio.wait([start])
            assert start.cancelled()
            assert (state.calls, locks) == (["open", "close"], [True])
            member = await members.start("a", state=Ledger())
            assert await member.read(Ledger.amounts) == AMOUNTS
            assert has_resumed(member)

    run(main())


def test_cancelled_stop_keeps_the_lock_and_still_writes_the_bookmark(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(custodian, "SLOW_SECONDS", 0.01)
    gate = Gate()

    async def main():
        async with running(tmp_path, make_state=lambda: Hooked(close=gate)) as members:
            stop = asyncio.create_task(members["a"].aclose())
            await until(lambda: gate.is_reached and "still waiting for Hooked.close" in caplog.text)
            stop.cancel()
            await asyncio.wait([stop])
            assert is_locked(tmp_path / "a")
            gate.open()
            await members.stop("a")
            assert has_resumed(await members.start("a", state=Hooked()))

    run(main())


@pytest.mark.parametrize("error", [OSError("not flushed"), KeyboardInterrupt()], ids=type)
def test_failed_close_leaves_no_bookmark(tmp_path, caplog, error):
    async def main():
        async with stopped(tmp_path, make_state=lambda: Hooked(close=raising(error))) as members:
            assert f"Hooked.close raised {type(error).__name__}" in caplog.text
            await rebuilds(members, caplog, UNCLEAN)

    run(main())


@pytest.mark.slow
def test_full_disk_at_the_stop_only_costs_a_rebuild(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path) as members:
            files = FaultyFiles()
            await members.start("a", state=Ledger(), files=files)
            files.full = True
            await members.stop("a")
            assert f"may rebuild the state: [Errno {errno.ENOSPC}]" in caplog.text
            await rebuilds(members, caplog, UNCLEAN)

    run(main())


@pytest.mark.parametrize("place", ["apply", "query"])
def test_failed_member_closes_the_state_and_leaves_no_bookmark(tmp_path, caplog, place):
    async def main():
        async with running(tmp_path, make_state=Hooked) as members:
            member, fail = members["a"], raising(StateFailedError("full"))
            member.state.hooks["apply"] = fail
            await error_of(member.submit(4) if place == "apply" else member.read(lambda _: fail()))
            await error_of(member.wait_closed())
            assert member.state.calls.count("close") == 1
            await rebuilds(members, caplog, UNCLEAN, amounts=AMOUNTS + [4] * (place == "apply"))

    run(main())


@pytest.mark.essential
def test_quarantined_member_leaves_no_bookmark(tmp_path):
    async def main():
        async with running(tmp_path, "abc") as members:
            await members["b"].read(Ledger.amounts)
            members.cuts.isolate("b", "a", "c")
            driver = driver_of(members["b"])
            driver.post(events.CopyFailed("its results differ", True))  # this writes no record
            await until(lambda: driver.replica.local.quarantined)
            await members.stop("b")
            assert not (tmp_path / "b" / "bookmark").exists()

    run(main())


@pytest.mark.essential
def test_installing_member_closes_after_an_aborted_install_and_leaves_no_bookmark(tmp_path):
    async def main():
        async with running(tmp_path, "abc", make_state=Hooked) as members:
            member, gate = members["b"], Gate()
            await member.read(Ledger.amounts)
            member.state.hooks["install"] = gate
            member.state.db.execute("DELETE FROM amounts")
            await members["a"].submit(4)
            await until(lambda: gate.is_reached)
            driver = driver_of(member)
            driver.replica.local.condition = type(driver.replica.local.condition).INTACT
            driver.stop()  # as in an install that is no repair
            stop = asyncio.create_task(members.stop("b"))
            await until(driver.parts.store.stopping.is_set)
            gate.open()
            await stop
            assert member.state.calls[-2:] == ["install", "close"]
            assert not (tmp_path / "b" / "bookmark").exists()

    run(main())


def test_stop_abandons_a_running_snapshot_before_it_closes_the_state(tmp_path):
    class Endless(Ledger):
        is_endless = False

        def snapshot(self):
            return self.zeros() if self.is_endless else super().snapshot()

        def zeros(self):
            try:
                while True:
                    self.calls.append("chunk")
                    yield bytes(1000)
            finally:
                self.calls.append("abandoned")

    async def main():
        async with running(tmp_path, make_state=Endless) as members:
            state, before = members["a"].state, snapshots_in(tmp_path / "a")
            state.is_endless = True
            snapshot = asyncio.create_task(error_of(members["a"].snapshot()))
            await until(lambda: "chunk" in state.calls)
            await members.stop("a")
            assert isinstance(await snapshot, SnapshotError)
            assert state.calls[-2:] == ["abandoned", "close"]
            assert snapshots_in(tmp_path / "a") == before
            assert has_resumed(await members.start("a", state=Endless()))

    run(main())


@pytest.mark.parametrize("fails", [False, True])
def test_stop_within_an_entry_finishes_that_entry(tmp_path, caplog, fails):
    async def main():
        settings = replace(STEADY, apply_slice_seconds=1e-6)
        async with running(tmp_path, make_state=Hooked, settings=settings) as members:
            member, loop = members["a"], asyncio.get_running_loop()
            driver = driver_of(member)

            def stop():
                assert not driver.parts.applier.is_between_entries
                driver.stop()
                member.state.hooks["apply"] = raising(StateFailedError("full")) if fails else int

            member.state.hooks["apply"] = lambda: loop.call_soon(stop)
            await asyncio.gather(*(member.submit(4) for _ in range(5)), return_exceptions=True)
            await members.stop("a")
            if fails:
                await rebuilds(members, caplog, UNCLEAN, amounts=AMOUNTS + [4] * 5)
            else:
                member = await members.start("a", state=Hooked())
                assert has_resumed(member)
                assert member.state.amounts() == AMOUNTS + [4] * 5

    run(main())


def test_pending_callback_can_read_the_state_during_the_stop(tmp_path):
    seen = []

    class Handler(EventHandler):
        async def on_commit(self, sequence, changes, results):
            await until(lambda: driver.error)
            for _ in range(20):
                await asyncio.sleep(0.001)
            seen.append(member.state.amounts())

    async def main():
        nonlocal member, driver
        async with stopped(tmp_path) as members:
            member = await members.start("a", state=Ledger(), handler=Handler())
            driver = driver_of(member)
            await member.submit(4)

    member = driver = None
    run(main())
    assert seen == [[*AMOUNTS, 4]]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_neither_closes_nor_reuses_the_state(tmp_path):
    async def main():
        async with running(tmp_path) as members:
            member = members["a"]

            async def misuse():
                await error_of(member.aclose())
                error = await error_of(members.start("b", state=member.state))
                return not isinstance(error, SettingsError) or "close" in member.state.calls

            def in_child():
                with Fork(lambda: asyncio.run(misuse())) as child:
                    return child.wait()

            assert await asyncio.to_thread(in_child) == 0
            assert not (tmp_path / "a" / "bookmark").exists()
            await members.stop("a")
            assert has_resumed(await members.start("a", state=Ledger()))

    run(main())

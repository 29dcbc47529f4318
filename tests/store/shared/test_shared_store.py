"""Several stores share one member: takeover, the socket, and invalid arguments."""

import asyncio
import contextlib
import errno
import inspect
import os
import signal
import socket
import stat
import sys

import pytest

from clusterconsensus import (
    ConsensusError,
    ParticipantClosedError,
    SettingsError,
    StorageError,
    TcpTransport,
    WrongDirectoryError,
    sync,
)
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.store import SharedStore, Store
from clusterconsensus.transport.address import parse_address
from tests.harness.processes import PIPES, Process
from tests.participant.helpers import FaultyFiles, Ports
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, until


@pytest.fixture
def options(tmp_path):
    with contextlib.closing(Ports()) as ports:
        yield {"members": {"a": ports.take()}, "directory": tmp_path / "a", "shared": True}


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["a", "long" * 40])
def test_lock_watch_and_service_survive_a_takeover(options, tmp_path, folder):
    services = []

    @contextlib.asynccontextmanager
    async def service(member):
        services.append("started")
        try:
            yield
        finally:
            services.append("stopped")

    options.update(directory=tmp_path / folder, beside=service)

    async def main():
        async with Store("a", **options) as first, Store("a", **options) as second:
            assert (first.runs_member, second.runs_member) == (True, False)
            with pytest.raises(ParticipantClosedError, match="beside"):
                _ = second.participant
            watch = second.watch("key")
            await first.lock("other", ttl=600).acquire()
            async with second.lock("job", ttl=600) as lock:
                await first.put("key", "1")
                await first.aclose()
                await second.put("key", "2")
                assert second.participant.is_master
                assert await second.entry(lock.key)
            assert [(await anext(watch))[1][0].kv.value for _ in "12"] == [b"1", b"2"]
            assert await second.lock("other").contenders() == []
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())
    assert services == ["started", "stopped"] * 2
    assert stat.S_IMODE((tmp_path / folder / "workers").stat().st_mode) == 0o700


FORKING = """
import os, sys, time
from clusterconsensus.sync import Store
store = Store("a", members={"a": sys.argv[1]}, directory=sys.argv[2], shared=True)
store.put("key", "parent")
if os.fork():
    os.kill(os.getpid(), 9)
while not store.runs_member:
    time.sleep(0.01)
print(os.getpid(), flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
def test_idle_child_takes_over_and_a_kill_loses_or_repeats_nothing(options):
    arguments = [sys.executable, "-c", FORKING, options["members"]["a"], options["directory"]]
    with Process(arguments, is_group=True, **PIPES) as process:
        child = int(process.stdout.readline())
        with sync.Store("a", **options) as store, store.lock("job", ttl=600) as lock:
            assert store.get("key") == b"parent"
            watch = store.watch("n")

            def write():
                revisions = []
                while not store.runs_member:
                    revisions.append(store.put("n", "", timeout=PATIENCE))
                return revisions

            writers = [Background(write) for _ in range(4)]
            until(lambda: store.get("n") is not None)
            os.kill(child, signal.SIGKILL)
            revisions = sorted(each for writer in writers for each in writer.outcome())
            assert store.entry("n").version == len(revisions)
            assert [watch.next(PATIENCE)[0] for _ in revisions] == revisions
            assert store.entry(lock.key)


@pytest.mark.slow
def test_failed_member_is_started_again(options, caplog):
    disk = FaultyFiles()
    with sync.Store("a", environment=Environment(files=disk), **options) as store:
        store.put("key", "kept")
        disk.failing = True
        with pytest.raises(ConsensusError):
            store.put("other", "", timeout=0.5)
        until(lambda: "the shared member failed" in caplog.text)
        disk.failing = False
        assert store.get("key", timeout=PATIENCE) == b"kept"


@pytest.mark.slow
def test_directory_works_shared_and_unshared_but_not_for_another_member(options):
    for count, shared in enumerate((False, True, False), 1):
        with sync.Store("a", **{**options, "shared": shared}) as store:
            assert store.counter("starts").add() == count
    thread = sync.LoopThread()
    with pytest.raises(WrongDirectoryError):
        sync.Store(
            "b", **{**options, "members": {"b": options["members"]["a"]}}, loop_thread=thread
        )
    until(thread._loop.is_closed)


def test_invalid_arguments_fail_in_the_constructor(options):
    with pytest.raises(SettingsError, match="must be a function"):
        Store("a", transport=TcpTransport(options["members"]["a"]), **options)
    with pytest.raises(SettingsError, match="directory_timeout"):
        Store("a", directory_timeout=1, **options)
    with pytest.raises(SettingsError, match="'z'"):
        sync.Store("z", **options)
    assert not options["directory"].exists()
    assert next(iter(inspect.signature(Store).parameters)) == "member"


ASYNC_FORKING = """
import asyncio, os, sys
from clusterconsensus.store import Store
async def main():
    async with Store("a", members={"a": sys.argv[1]}, directory=sys.argv[2], shared=True):
        print(flush=True)
        await asyncio.to_thread(os.read, 0, 1)
        if not os.fork():  # like the worker of a process pool
            os.read(0, 1)
        os._exit(0)
asyncio.run(main())
"""


@pytest.mark.slow
def test_orphan_of_an_async_member_keeps_neither_its_port_nor_its_connections(options):
    address = options["members"]["a"]
    arguments = [sys.executable, "-c", ASYNC_FORKING, address, options["directory"]]
    with Process(arguments, bufsize=0, is_group=True, **PIPES) as process:
        process.stdout.readline()
        with sync.Store("a", **options) as store:
            assert store.counter("n").add() == 1
            with socket.create_connection(parse_address(address), PATIENCE) as peer:
                assert peer.recv(1000)
                process.stdin.write(b"\n")
                process.wait(PATIENCE)
                assert store.counter("n").add() == 2
                while peer.recv(1000):
                    pass


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can enter another user's folder")
def test_root_does_not_take_over_the_member_of_another_user(options):
    sync.Store("a", **options).close()
    os.chown(options["directory"] / "workers", 4321, -1)
    with pytest.raises(StorageError, match="belongs to user 4321"):
        sync.Store("a", **options).close()


@pytest.mark.parametrize("step", ["directory", "lock"])
@pytest.mark.parametrize("code", [errno.EACCES, errno.ENOTDIR])
def test_only_denied_access_suggests_changing_the_owner(options, monkeypatch, step, code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(RealFiles, "make_directory" if step == "directory" else "lock", fail)
    options["shared"] = step == "directory"
    with pytest.raises(StorageError, match=os.strerror(code)) as caught:
        sync.Store("a", **options).start()
    assert ("chown -R" in str(caught.value)) == (code == errno.EACCES)


def test_second_process_does_not_wait_for_the_directory_lock(options, monkeypatch):
    async def main():
        async with Store("a", **options):
            monkeypatch.setattr(RealFiles, "lock", lambda *_: pytest.fail("it tried the lock"))
            async with Store("a", **options) as second:
                assert await second.get("key") is None

    asyncio.run(main())


def test_service_receives_a_store_however_the_shared_store_is_created(options):
    class Derived(Store):
        pass

    members = []
    options.update(beside=lambda member: contextlib.nullcontext(members.append(member)))

    async def main():
        for create in (Store, SharedStore):
            async with create("a", **options) as store:
                await store.put("key", "value")
                assert not isinstance(store, Store)

    asyncio.run(main())
    assert [isinstance(each, Store) for each in members] == [True, True]
    assert not isinstance(members[0], Derived)

"""The directories and backups of every release open with all their data.

The members run on a virtual network, and their clock continues at the time of the recording.
"""

import asyncio
import contextlib
import json
import sys
import tarfile
import time
from unittest.mock import Mock

import pytest

from clusterconsensus import Member, OutboxHandler, Participant, Settings
from clusterconsensus.admin import Admin
from clusterconsensus.errors import ReplayError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.base import codes_of
from clusterconsensus.machine.codes import encode_tables, tables_of
from clusterconsensus.runtime.disk_state.bookmark import Bookmark, Labelled
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.versions.replay.records import Program
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.simulation.world.worker import SimulatedWorker
from clusterconsensus.storage import disk_thread, evidence
from clusterconsensus.storage.backup import inspect_backup
from clusterconsensus.storage.disaster_recovery import restore
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.inspect import WHOLE, inspect
from clusterconsensus.storage.past import Past
from clusterconsensus.storage.snapshot_format import load_file
from clusterconsensus.storage.state_files import RealStateFiles
from clusterconsensus.store import Store
from clusterconsensus.store.local import StoreOnParticipant
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.codec import StoreCodec
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT
from tests.released_data import bank, states
from tests.released_data.record import COMMITS, RECORDED, archive_of
from tests.support.patience import until
from tests.system.cluster_lifecycle.children import with_source

CLUSTERS = [(minor, kind) for minor in COMMITS for kind in states.kinds_of(minor)]
FROM_LEVEL_10 = [minor for minor, release in RECORDED.items() if release.level >= 10]


@pytest.fixture(autouse=True)
def no_native_thread(monkeypatch):
    monkeypatch.setenv(disk_thread.VARIABLE, "0")  # it needs a real event loop


def extract(minor, kind, folder):
    """Return a copy of a recorded cluster's folder, and what it is expected to hold."""
    with tarfile.open(archive_of(minor)) as archive:
        members = [each for each in archive if each.name.partition("/")[0] == kind]
        archive.extractall(folder, members)
    return folder / kind, json.loads((folder / kind / "expected.json").read_text())


def restore_backup(folder, address):
    """Replace the directories by that of a single member, restored from the backup."""
    cluster = "store" if folder.name == "store" else "shop"
    new = {"cluster": cluster, "member": Member("n", address), "cluster_id": "c", "disk_id": "d"}
    restore(RealFiles(), str(folder / "backup"), str(folder / "n"), segment_bytes=65_536, **new)
    return {"n": address}


class UnpackedFiles(RealStateFiles):
    """Reports the stamps in a recorded bookmark, since no copy of a file can have them."""

    def __init__(self, directory):
        path = str(directory / "bookmark")
        _, labelled = evidence.read(RealFiles(), path, Labelled) or (0, None)
        self.bookmark = labelled or evidence.read(RealFiles(), path, Bookmark)

    def stamps(self, path):
        bookmark, self.bookmark = self.bookmark, None
        return super().stamps(path) if bookmark is None else bookmark.stamps


class Recorded:
    """The members of a recorded cluster, with this version."""

    def __init__(self, minor, kind, scratch):
        self.minor = minor
        self.kind = kind
        self.folder, self.expected = extract(minor, kind, scratch)
        self.addresses = self.expected["addresses"]
        self.world = World(minor)
        trace = Trace(None, lambda: self.world.now)
        self.network = Network(self.world, self.world.chance("network"), trace)
        self.may_charge = asyncio.Event()
        self.stopped_seconds = 60

    def wall_seconds(self):
        return self.expected["time"] + self.stopped_seconds + self.world.now

    async def charge(self, key, count):
        await self.may_charge.wait()
        return False

    def member(self, name):
        """Return a participant, and a function that reads its state."""
        loop = self.world.outside
        options = {"cluster": "shop"}
        if self.kind == "store":
            state = StoreState()
            content = None
            options = {"cluster": "store", "codec": StoreCodec()}
        else:
            state, content = states.state_of(self.kind, self.minor)
        if hasattr(state, "charged"):
            options["outbox_handlers"] = [OutboxHandler(type(state).charged, self.charge)]
        environment = Environment(
            make_worker=lambda _: SimulatedWorker(loop, lambda: 0.001, Mock()),
            clock=loop.time,
            wall_seconds=self.wall_seconds,
            chance=self.world.chance(f"{name} {self.world.now}"),
            pause=lambda _: None,
            packages=lambda: 1,
            state_files=UnpackedFiles(self.folder / name),
        )
        participant = Participant(
            member=name,
            members=self.addresses,
            state=state,
            directory=str(self.folder / name),
            settings=Settings(segment_bytes=65_536),
            transport=self.network.transport(loop, self.addresses[name]),
            environment=environment,
            **options,
        )
        return participant, content

    @contextlib.asynccontextmanager
    async def running(self):
        """Start the members. Yield the first one, or its store, and a function that reads all."""
        async with contextlib.AsyncExitStack() as stack:
            members = [self.member(name) for name in self.addresses]
            participants = [await stack.enter_async_context(each) for each, _ in members]
            served = []
            for each in participants if self.kind == "store" else ():
                store = StoreOnParticipant(each, each.state, clock=self.world.outside.time)
                store.internals.wall_clock = self.wall_seconds
                served.append(await stack.enter_async_context(store))

            async def read():
                if served:
                    contents = [await states.store_content(each) for each in served]
                else:
                    contents = [await each.read(content) for each, content in members]
                assert all(each == contents[0] for each in contents)
                return contents[0]

            yield (served or participants)[0], read
            assert not any(each.status().divergences for each in participants)
            assert participants[0].feature_level == FEATURE_LEVEL

    async def use_and_restart(self):
        use = getattr(self, f"use_{self.kind}", self.use_ledger)
        async with self.running() as (member, read):
            assert await read() == self.expected["content"]
            await use(member)
            written = await read()
            assert written != self.expected["content"]
        async with self.running() as (_, read):
            assert await read() == written

    async def use_custom(self, member):
        session, number, results = self.expected["request"]
        if len(self.addresses) > 1:
            assert await member.submit_in_session(session, number, ["once"]) == results
        assert await member.submit("new") == len(self.expected["content"]) + 1

    async def use_ledger(self, member):
        assert await member.submit(11) == 11

    async def use_class(self, member):
        count = len(self.expected["content"]["orders"]) + 1
        assert await member.submit(["place", [states.order_of(20)], {}]) == count
        self.may_charge.set()
        if self.minor >= 15:
            await until(lambda: len(member.state.paid) == count)

    async def use_bank(self, member):
        content = await member.read(bank.bank_content)
        assert len(set(content.pop("ids"))) == 2
        assert content == {
            "accounts": [["ada", 80, "LARGE"], ["bob", 40, "SMALL"]],
            "transfers": ["FAST", "SLOW"],
            "patches": [[{"name": "ada"}], [{"city": "Rome"}]],
            "distinct": [{"city": "Rome"}, {"name": "ada"}, {}],
            "fees": {"bob": 1},
        }
        self.may_charge.set()
        await until(lambda: not member.state.fees)
        assert member.state.accounts["bob"].cents == 39

    async def use_forum(self, member):
        count = self.expected["content"]["count"]
        assert self.expected["content"] == {
            "count": 702,
            "is_linked": True,
            "last_titles": ["thanks", "reply", "post 99"],
            "karma": {"ada": 700, "bob": 2},
            "others": "[Counter({'p': 700, 'r': 1, 't': 1}), "
            "deque(['post 699', 'reply', 'thanks'], maxlen=3), "
            "OrderedDict({'thanks': frozendict({'number': 701}), "
            f"'post 1': frozendict({{'number': 1}})}}), None, {2**70}]",
        }
        assert await member.call(type(member.state).write, "welcome", "eve") == count

    async def use_store(self, store):
        assert await store.counter("hits").add() == 7
        assert dict(await store.map("prices", int).items()) == {"early": 5, "late": 4}
        for part in ("early", "late"):
            assert await store.get(f"{part}/text") == "ü".encode()
            assert not await store.lock(part).acquire(timeout=0)
            queue = store.queue(part, max_tries=1)
            for value in (b"first", b"second"):
                async with queue.take(timeout=0) as entry:
                    assert entry.value == value
            assert [each.value for each in await queue.dead_letters()] == [b"dead"]
            if self.minor >= 17:
                await self.use_models(store, part)
        assert await store.get("refused") is None

    async def use_models(self, store, part):
        patch = await store.map("patches", bank.StrictPatch).get(part)
        assert bank.given(patch) == [{"name": "ada"}]
        async with store.queue(f"{part}-patches", frozenset[bank.Patch]).take(timeout=0) as entry:
            assert bank.given(*entry.value) == [{"city": "Rome"}, {"name": "ada"}]


@pytest.mark.essential
@pytest.mark.parametrize(("minor", "kind"), CLUSTERS)
def test_killed_members_serve_all_data_and_continue(tmp_path, caplog, minor, kind):
    cluster = Recorded(minor, kind, tmp_path)
    cluster.world.run(cluster.use_and_restart(), until=600)
    rebuilt = {each.member for each in caplog.records if "rebuilding" in each.getMessage()}
    assert rebuilt == (set("ab") if kind == "disk" else set()), "a bookmark must be accepted"


@pytest.mark.essential
@pytest.mark.parametrize(("minor", "kind"), CLUSTERS)
def test_restored_backup_serves_all_data_and_continues(tmp_path, minor, kind):
    cluster = Recorded(minor, kind, tmp_path)
    cluster.addresses = restore_backup(cluster.folder, "n:1")
    cluster.world.run(cluster.use_and_restart(), until=600)


@pytest.mark.parametrize("minor", [minor for minor, kind in CLUSTERS if kind == "class"])
def test_class_that_declares_nothing_is_refused_without_a_repair(tmp_path, monkeypatch, minor):
    undeclared = states.shop_class(minor, options={})
    monkeypatch.setattr(states, "state_of", lambda *_: (undeclared(), None))
    cluster = Recorded(minor, "class", tmp_path)
    new = undeclared.__state_version__ + 1
    with pytest.raises(ReplayError, match=f"cannot start in .*'version={new}, atomic_since={new}'"):
        cluster.world.run(cluster.member("a")[0].__aenter__(), until=600)


@pytest.mark.parametrize(("minor", "kind"), CLUSTERS)
def test_directory_and_backup_are_intact_and_have_a_log_after_a_snapshot(tmp_path, minor, kind):
    folder, _ = extract(minor, kind, tmp_path)
    report = inspect(str(folder / "a"), RealFiles())
    assert report.verdict == WHOLE, report.damage
    backup = inspect_backup(RealFiles(), str(folder / "backup"))
    assert backup.level == RECORDED[minor].level
    assert 0 < backup.snapshot_seq == report.snapshots[0].seq
    assert report.last_seq >= backup.last_seq > backup.snapshot_seq + 3


@pytest.mark.parametrize("minor", [each for each in COMMITS if each >= 11])
def test_class_has_the_files_of_its_release(tmp_path, minor):
    folder, _ = extract(minor, "class", tmp_path)
    assert (folder / "a" / "defaults").exists() == (minor == 11)
    checkpoints = (folder / "a" / evidence.CHECKPOINTS).read_bytes()
    assert (b"excerpt" in checkpoints) == (minor >= 13)
    assert any(folder.glob("*/initial.snap")) == (minor >= 12)
    if minor >= 15:
        past = Past(RealFiles(), str(folder / "a"))
        assert list((folder / "a" / "archive").iterdir())
        assert len(past.bases) > 2


@pytest.mark.parametrize("minor", FROM_LEVEL_10)
def test_program_record_and_log_list_the_values_of_enums(tmp_path, minor):
    folder, _ = extract(minor, "bank", tmp_path)
    codes = codes_of(bank.bank_class())
    program = evidence.read(RealFiles(), str(folder / "a" / evidence.PROGRAM), Program)
    assert program.codes == {name: tables_of(codes[name]) for name in ("accounts", "transfer")}
    log = b"".join(each.read_bytes() for each in (folder / "a").glob("journal-*.log"))
    assert encode_tables(codes["transfer"]) in log


@pytest.mark.parametrize("minor", FROM_LEVEL_10)
@pytest.mark.parametrize("edit", [{"sizes": "LARGE SMALL"}, {"speeds": "FAST SLOW"}])
def test_snapshot_refuses_a_class_whose_enum_has_moved(tmp_path, minor, edit):
    folder, _ = extract(minor, "bank", tmp_path)
    [snapshot] = (folder / "a").glob("snapshot-*.snap")
    _, _, data = load_file(RealFiles(), str(snapshot))
    with pytest.raises(TypeError, match=r"the members of the enum \w+ have other values"):
        bank.bank_class(**edit)().install(data)


@pytest.mark.essential
@pytest.mark.parametrize("minor", FROM_LEVEL_10)
def test_long_stop_expires_keys_but_keeps_locks_and_failed_tasks(tmp_path, minor):
    async def main():
        async with cluster.running() as (store, _):
            await asyncio.sleep(10)
            left = {kv.key for kv in (await store.range("")).kvs}
            assert not left & expiring
            assert any(key.endswith(f"/results/{ids['failed']}".encode()) for key in left)
            for part in ("early", "late"):
                assert not await store.lock(part).acquire(timeout=0)

    cluster = Recorded(minor, "store", tmp_path)
    cluster.stopped_seconds = 2 * 86400
    ids = cluster.expected["ids"]["tasks"]
    recorded = {bytes.fromhex(key) for key, *_ in cluster.expected["content"]}
    [result] = (key for key in recorded if key.endswith(f"/results/{ids['done']}".encode()))
    expiring = {b"stopped", b"early/expiring", b"late/expiring", result}
    assert expiring < recorded
    cluster.world.run(main(), until=600)


@pytest.mark.slow
@pytest.mark.parametrize("minor", [each for each in COMMITS if each >= 6])
def test_workers_finish_the_tasks_and_messages_of_a_release(tmp_path, minor):
    folder, expected = extract(minor, "store", tmp_path)
    offset = expected["time"] - time.time()
    environment = Environment(wall_seconds=lambda: time.time() + offset)

    async def main(address):
        options = {"members": restore_backup(folder, address), "directory": folder / "n"}
        async with (
            Store("n", environment=environment, **options) as store,
            Admin(store.participant, address="127.0.0.1:0") as admin,
        ):
            order = {"minor": minor, "ids": expected["ids"], "time": time.time() + offset}
            command = [sys.executable, "-m", "tests.released_data.applications", "check"]
            variables = with_source() | {"CLUSTERCONSENSUS_ADDRESS": admin.address}
            await asyncio.to_thread(
                run_process, [*command, json.dumps(order)], env=variables, cwd=ROOT, check=True
            )

    with Ports() as ports:
        asyncio.run(main(ports.take()))

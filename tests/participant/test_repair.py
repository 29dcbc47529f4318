"""Members whose copies differ repair themselves, on real sockets and disks (V1 to V6)."""

import asyncio
import contextlib
import io

import pytest
from msgspec.structs import force_setattr, replace

from clusterconsensus import (
    ConsensusError,
    DivergedError,
    ElectionError,
    InvalidChangeError,
    Machine,
    MsgpackCodec,
    Participant,
    ParticipantClosedError,
    ReplayError,
    SettingsError,
    Trouble,
)
from clusterconsensus.admin import Admin
from clusterconsensus.cli.commands.master import elect
from clusterconsensus.cli.main import main as command_line
from clusterconsensus.client import Client
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.monitoring.health import findings, why_not_alive, why_not_ready
from clusterconsensus.runtime.versions.repair import digester
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.inspect import WHOLE, inspect
from clusterconsensus.storage.snapshot_format import load_file
from clusterconsensus.store import Store
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.tcp import TcpTransport
from tests.participant.helpers import FAST, STEADY, Book, cluster, run
from tests.support.patience import until


class Odd(Book):
    """Counts the key "odd" twice."""

    def apply(self, change, context):
        if change[0] == "odd":
            self.items["odd"] = self.items.get("odd", 0) + change[1]
        return super().apply(change, context)


class Unrepairable(Odd):
    def install(self, snapshot):
        raise ValueError("not this format")


class Digested(Book):
    def state_digest(self):
        items = sorted(self.items.items())
        for item in items:
            yield repr(item).encode()


class Till(Machine):
    sales: list[int] = []  # noqa: RUF012

    def sell(self, cents: int) -> None:
        self.sales.append(cents)


def items(book):
    return dict(book.items)


async def form(members, *states, **options):
    for name, state in zip("abc", states, strict=True):
        await members.start(name, state=state, **options)
    await members["a"].init_master()
    for name in "bc":
        await members["a"].add_participant(members.member(name))


@pytest.mark.slow
@pytest.mark.parametrize("transport", [TcpTransport, HttpTransport, GrpcTransport])
def test_followers_that_agree_with_each_other_are_repaired_from_the_master(tmp_path, transport):
    async def main():
        async with cluster(tmp_path) as members:
            for name, state in zip("abc", (Book(), Odd(), Odd()), strict=True):
                address = members.member(name).address
                await members.start(name, state=state, transport=transport(address))
            await members["a"].init_master()
            for name in "bc":
                await members["a"].add_participant(members.member(name))
            assert await members["b"].submit(["odd", 1]) == 1, "the master's result"
            for name in "bc":
                assert await members[name].read(items) == {"odd": 1}
                status = members[name].status()
                assert (status.diverged, status.divergences, status.repairs) == (False, 1, 1)
            assert members["a"].status().divergences == 0

    run(main())


@pytest.mark.slow
def test_repair_is_reported_and_keeps_the_diverged_state(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Book(), Odd())
            events = members["c"].events()
            await members["a"].submit(["odd", 1])
            trouble = await anext(event async for event in events if isinstance(event, Trouble))
            assert trouble.code == "diverged"
            await members["c"].read(items)
            (finding,) = findings(members["c"].status())
            assert "results differ from master 'a'" in finding.text

    run(main())
    assert "member 'c' has diverged" in caplog.text
    assert "repaired the state" in caplog.text
    saved = Book()
    saved.install(io.BytesIO(load_file(RealFiles(), f"{tmp_path}/c/diverged.snap")[2].read()))
    assert saved.items == {"odd": 2}
    assert inspect(str(tmp_path / "c"), RealFiles()).verdict == WHOLE


@pytest.mark.slow
def test_member_that_cannot_be_repaired_counts_towards_the_majority(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Book(), Unrepairable())
            await members.stop("b")
            c = members["c"]
            await c.submit(["odd", 1])
            await until(lambda: "not this format" in c.status().divergence)
            results = await asyncio.gather(*(c.submit(["x", 1]) for _ in range(1000)))
            assert sorted(results) == list(range(1, 1001))
            async with (
                Admin(c, address="127.0.0.1:0") as admin,
                Client([str(admin.address)], "shop", timeout=0.5) as client,
            ):
                for call in (
                    c.read(items),
                    c.read(items, consistency="local"),
                    c.snapshot(),
                    c.start_election(),
                    client.submit(["x", 1]),
                ):
                    with pytest.raises(DivergedError, match="not this format"):
                        await call
            assert why_not_ready(c.status())
            assert not why_not_alive(c.status())
            for state in (Unrepairable(), Book()):  # the version that ran last always starts
                await members.stop("c")
                await members.start("c", state=state)
            assert await members["c"].read(items) == {"odd": 1, "x": 1000}

    run(main())


@pytest.mark.slow
def test_reads_wait_for_the_repair_until_they_time_out_or_the_member_closes(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Book(), Odd())
            members["a"].state.snapshot = lambda: 1 / 0
            await members["a"].submit(["odd", 1])
            c = members["c"]
            await until(lambda: c.status().diverged)
            with pytest.raises(DivergedError):
                await c.read(items, timeout=0.05)
            reads = [asyncio.create_task(c.read(items)) for _ in range(1000)]
            await until(lambda: c.status().queues["reads"] == 1000)
            reads.pop().cancel()
            await members.stop("c")
            errors = await asyncio.gather(*reads, return_exceptions=True)
            assert set(map(type, errors)) == {ParticipantClosedError}
            assert (await members.start("c")).status().diverged, "it stays in quarantine"

    run(main())


@pytest.mark.slow
def test_member_that_cannot_decode_a_change_is_repaired(tmp_path):
    async def main():
        async with cluster(tmp_path, "ab") as members:
            await members.start("c", codec=MsgpackCodec(change_type=str))
            await members["a"].add_participant(members.member("c"))
            await members["a"].submit(["x", 1])
            assert await members["c"].read(items) == {"x": 1}
            assert "cannot decode" in members["c"].status().divergence

    run(main())


@pytest.mark.slow
def test_elect_command_passes_over_a_member_without_a_copy_and_warns(tmp_path, capsys):
    async def main():
        async with cluster(tmp_path, settings=replace(FAST, hand_over_on_close=False)) as members:
            await members.form("a")
            await members.start("b", codec=MsgpackCodec(change_type=str))
            await members.start("c", state=Odd())
            for name in "bc":
                await members["a"].add_participant(members.member(name), priority=0)
            members["a"].state.snapshot = lambda: 1 / 0
            await members["a"].submit(["odd", 1])
            await until(lambda: all(members[name].status().diverged for name in "bc"))
            await members.stop("a")
            async with (
                Admin(members["b"], address="127.0.0.1:0") as first,
                Admin(members["c"], address="127.0.0.1:0") as second,
                AdminClient([str(first.address), str(second.address)], "shop", None, 10) as admin,
            ):
                while not members["c"].is_master:
                    with contextlib.suppress(ElectionError):
                        await elect(admin, as_json=False)
            assert await members["b"].read(items) == {"odd": 2}

    run(main())
    assert "replace the acknowledged ones" in capsys.readouterr().err


@pytest.mark.slow
def test_closing_master_repairs_its_successor(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Odd(), Odd())
            for _ in range(50):
                await members["a"].submit(["odd", 1])
            await members.stop("a")
            assert [await members[name].read(items) for name in "bc"] == [{"odd": 50}] * 2

    run(main())


@pytest.mark.essential
@pytest.mark.slow_with(kind=[Digested])
@pytest.mark.parametrize("kind", [Digested, Till])
@pytest.mark.parametrize("changed", "ac")
def test_copy_that_was_changed_behind_the_log_is_repaired(tmp_path, kind, changed):
    """That includes the master, a, which the others outvote."""

    def content(state):
        return state.sales if kind is Till else state.items

    async def main():
        async with cluster(tmp_path, settings=FAST) as members:
            await form(members, kind(), kind(), kind())
            master = await members.has_master()
            progress = master._driver.replica.master.progress
            await until(lambda: all(each.copy.matched_seq for each in progress.values()))
            victim = master if changed == "a" else members["b" if master is members["c"] else "c"]
            held = content(victim.state)
            held.append(1) if kind is Till else held.update(x=1)
            await until(lambda: victim.status().repairs)
            for name in "abc":
                assert not await members[name].read(content)
            assert ("sales" if kind is Till else "state_digest") in victim.status().divergence

    run(main())


@pytest.mark.slow
def test_failing_digest_is_logged_and_raises_no_alarm(tmp_path, caplog):
    class Failing(Book):
        def state_digest(self):
            return "text" if self.items else b""

    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Digested(), Digested(), Failing())
            await members["a"].submit(["x", 1])
            await members["a"].transfer_master("b")
            await until(lambda: "failed to compute a digest" in caplog.text)
            await members["c"].read(items)
            assert members["c"].status().divergences == 0

    run(main())


def test_digest_of_another_type_is_refused_at_once(tmp_path):
    class Textual(Book):
        def state_digest(self):
            return "text"

    with pytest.raises(SettingsError, match="state_digest"):
        Participant(
            cluster="c",
            member="a",
            members={"a": "127.0.0.1:1"},
            state=Textual(),
            directory=tmp_path,
        )


@contextlib.asynccontextmanager
async def store_follower(tmp_path):
    """Yield a follower of three stores, in which "key" is "right"."""
    async with cluster(tmp_path) as ports:
        addresses = {name: ports.member(name).address for name in "abc"}
        stores = [
            Store(name, members=addresses, directory=tmp_path / name, settings=FAST)
            for name in "abc"
        ]
        async with stores[0], stores[1], stores[2]:
            await stores[0].put("key", "right")
            store = next(each for each in stores if not each.participant.is_master)
            assert await store.get("key") == b"right"
            yield store


@pytest.mark.slow
def test_store_is_repaired_and_its_watches_fail(tmp_path):
    async def main():
        async with store_follower(tmp_path) as store:
            watch = store.watch("other")
            store.state.space.commit_put(b"key", b"wrong")
            with pytest.raises(DivergedError):
                await anext(watch)
            assert await store.get("key") == b"right"
            watch = store.watch("key")
            await store.put("key", "next")
            assert (await anext(watch))[1][0].kv.value == b"next"
            await watch.aclose()

    run(main())


@pytest.mark.slow
def test_bit_flip_in_a_store_master_is_outvoted_under_steady_writes(tmp_path):
    async def main():
        async with cluster(tmp_path) as ports, contextlib.AsyncExitStack() as stack:
            addresses = {name: ports.member(name).address for name in "abc"}
            stores = [
                Store(name, members=addresses, directory=tmp_path / name, settings=STEADY)
                for name in "abc"
            ]
            for store in stores:
                await stack.enter_async_context(store)
            await stores[0].put("order", "pay 100")
            await until(lambda: any(each.participant.is_master for each in stores))
            master = next(each for each in stores if each.participant.is_master)
            assert await master.get("order") == b"pay 100"
            force_setattr(master.state.space.keys.get(b"order"), "value", b"pay 900")
            while not any(each.participant.status().repairs for each in stores):
                await stores[1].put("other", "1")
            assert [await each.get("order") for each in stores] == [b"pay 100"] * 3
            assert "differs from a majority" in master.participant.status().divergence

    run(main())


@pytest.mark.slow
def test_watch_that_is_opened_during_a_quarantine_fails(tmp_path):
    async def main():
        async with store_follower(tmp_path) as store:
            store.state.install = lambda _: 1 / 0
            store.state.space.commit_put(b"key", b"wrong")
            with pytest.raises(DivergedError):
                await anext(store.watch("other"))
            with pytest.raises(DivergedError):
                await anext(store.watch("key", revision=store.state.space.revision))

    run(main())


def test_running_machine_changes_only_through_call(tmp_path):
    async def main():
        till = Till()
        async with cluster(tmp_path, "a", state=till) as members:
            await members["a"].call(Till.sell, 1)
            with pytest.raises(InvalidChangeError, match="call"):
                till.sell(2)
            with pytest.raises(InvalidChangeError, match="call"):
                till.sales = []
            with pytest.raises(InvalidChangeError, match="call"):
                await members["a"].read(lambda state: state.sales.clear())
            assert till.sales == [1]
        till.sell(2)
        assert till.sales == [1, 2]

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_start_that_gets_no_repair_frees_the_directory(tmp_path, is_cancelled):
    async def main():
        async with cluster(tmp_path, "ab", settings=STEADY) as members:
            await members["a"].submit(["x", 1])
            await members.stop("b")
            await members.stop("a")
            quick = replace(FAST, election_timeout_seconds=0.2)
            member = members.make("a", state=Unrepairable(), settings=quick)
            start = asyncio.create_task(member.start())
            if is_cancelled:
                await until(lambda: member.feature_level)
                start.cancel()
            with pytest.raises(asyncio.CancelledError if is_cancelled else ReplayError):
                await start
            assert not (await members.start("a")).status().diverged
            assert members.x("a") == 1

    run(main())


class Blobs(Book):
    letter = b"x"

    def apply(self, change, context):
        return self.letter * change


class OtherBlobs(Blobs):
    letter = b"y"


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Blobs, OtherBlobs])
def test_follower_returns_the_large_results_of_the_master(tmp_path, kind):
    """The batch's results exceed ``max_message_bytes``."""
    mib = 1024 * 1024

    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Blobs(), kind(), Blobs())
            follower, sizes = members["b"], [10, 20_000, 10, mib]
            results = await asyncio.gather(*map(follower.submit, sizes))
            assert results == [b"x" * size for size in sizes]
            assert await follower.submit_all([mib] * 9) == [b"x" * mib] * 9

    run(main())


@pytest.mark.slow
def test_restarts_and_transfers_do_not_digest_a_large_custom_state(tmp_path, monkeypatch):
    monkeypatch.setattr(digester, "BYTES_PER_SECOND", 1)
    digests = []

    class Counting(Book):
        def state_digest(self):
            digests.extend(self.items)
            return b""

    async def main():
        async with cluster(tmp_path, settings=FAST) as members:
            await form(members, Counting(), Counting(), Counting())
            await members["a"].submit(["x", 1])
            for name in "abc":
                await members[name].read(items)
            for name in "abc":
                await members.stop(name)
            digests.clear()
            for name in "abc":
                await members.start(name, state=Counting())
            await members["a"].submit(["x", 1])
            master = await members.has_master()
            schedule = master._driver.reconciler._comparison._schedule
            followers = master._driver.replica.master.progress
            await until(lambda: all(each.copy.matched_seq for each in followers.values()))
            assert not digests
            assert schedule._next_periodic_round(is_whole=False)[0] > master._driver.clock() + 1000

    run(main())


@pytest.mark.slow
def test_states_are_not_digested_for_a_master_that_has_no_digest(tmp_path):
    class Counting(Book):
        digests = 0

        def state_digest(self):
            self.digests += 1
            return b""

    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Counting(), Book())
            before = members["b"].state.digests
            await members["a"].submit(["x", 1])
            await members["a"].transfer_master("c")
            assert members["b"].state.digests == before

    run(main())


@pytest.mark.slow
def test_offline_commands_warn_about_the_directory_of_a_diverged_member(tmp_path, capsys):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Book(), Odd())
            await members["c"].snapshot()
            members["a"].state.snapshot = lambda: 1 / 0
            await members["a"].submit(["odd", 1])
            await until(lambda: members["c"].status().diverged)
            await members.stop("c")
            return {name: members.directory(name) for name in "bc"}

    for name, directory in run(main()).items():
        new = ["--cluster", "shop", "--name", "n", "--address", "127.0.0.1:1"]
        for arguments in (
            ["snapshot", "save", str(directory), str(tmp_path / f"{name}.snap")],
            ["recover", str(directory), str(tmp_path / "new"), *new],
        ):
            command_line(arguments)
            assert ("has diverged" in capsys.readouterr().err) == (name == "c")


@pytest.mark.slow
@pytest.mark.parametrize("calls", range(20, 25))
def test_members_that_close_together_apply_every_acknowledged_change(tmp_path, calls):
    """Whichever majority starts next, one of its copies needs no replay by the next version."""
    acknowledged = []

    async def load(master):
        with contextlib.suppress(ConsensusError):
            while True:
                acknowledged.append(await master.submit(["x", 1]))

    async def main():
        async with cluster(tmp_path) as members, asyncio.TaskGroup() as tasks:
            books = Book(), Book(), Book()
            await form(members, *books)
            for _ in range(3):
                tasks.create_task(load(members["a"]))
            await until(lambda: len(acknowledged) >= calls)
            await asyncio.gather(*(members[name].aclose() for name in "abc"))
        assert sorted(book.items.get("x", 0) for book in books)[1] >= len(acknowledged)

    run(main())

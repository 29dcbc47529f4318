"""Members whose copies differ repair themselves, on real sockets and disks (V1 to V6)."""

import asyncio
import io

import pytest
from msgspec.structs import replace

from clusterconsensus import (
    DivergedError,
    InvalidChangeError,
    Machine,
    MsgpackCodec,
    ParticipantClosedError,
    ReplayError,
    Trouble,
)
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.monitoring.health import findings, why_not_alive, why_not_ready
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.inspect import WHOLE, inspect
from clusterconsensus.storage.snapshot_format import load_file
from clusterconsensus.store import Store
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from clusterconsensus.transport.tcp import TcpTransport
from tests.participant.helpers import FAST, STEADY, Book, cluster, run, until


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


def test_member_that_cannot_decode_a_change_is_repaired(tmp_path):
    async def main():
        async with cluster(tmp_path, "ab") as members:
            await members.start("c", codec=MsgpackCodec(change_type=str))
            await members["a"].add_participant(members.member("c"))
            await members["a"].submit(["x", 1])
            assert await members["c"].read(items) == {"x": 1}
            assert "cannot decode" in members["c"].status().divergence

    run(main())


def test_closing_master_repairs_its_successor(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Book(), Odd(), Odd())
            for _ in range(50):
                await members["a"].submit(["odd", 1])
            await members.stop("a")
            assert [await members[name].read(items) for name in "bc"] == [{"odd": 50}] * 2

    run(main())


@pytest.mark.parametrize("kind", [Digested, Till])
@pytest.mark.parametrize("changed", "ac")
def test_copy_that_was_changed_behind_the_log_is_repaired(tmp_path, kind, changed):
    """The master, a, is outvoted: no result has shown the difference."""

    def content(state):
        return state.sales if kind is Till else state.items

    async def main():
        async with cluster(tmp_path, settings=FAST) as members:
            await form(members, kind(), kind(), kind())
            master = await members.has_master()
            progress = master._driver.replica.master.progress
            await until(lambda: all(each.matched_seq for each in progress.values()))
            victim = master if changed == "a" else members["b" if master is members["c"] else "c"]
            held = content(victim.state)
            held.append(1) if kind is Till else held.update(x=1)
            await until(lambda: victim.status().repairs)
            for name in "abc":
                assert not await members[name].read(content)
            assert ("sales" if kind is Till else "state_digest") in victim.status().divergence

    run(main())


def test_failing_digest_is_logged_and_raises_no_alarm(tmp_path, caplog):
    class Failing(Book):
        def state_digest(self):
            return "text"

    async def main():
        async with cluster(tmp_path) as members:
            await form(members, Digested(), Digested(), Failing())
            await until(lambda: "failed to compute a digest" in caplog.text)
            await members["c"].read(items)
            assert members["c"].status().divergences == 0

    run(main())


def test_store_is_repaired_and_its_watches_fail(tmp_path):
    async def main():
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

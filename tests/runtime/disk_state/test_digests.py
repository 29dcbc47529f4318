"""Digests of a ``DiskState`` that are slow (V3), or that raise (V10)."""

import asyncio

import pytest
from msgspec.structs import replace

from clusterconsensus.runtime.versions.repair import schedule
from clusterconsensus.runtime.versions.repair.digester import MAX_UNREADABLE_COPIES
from tests.participant.helpers import STEADY, run
from tests.runtime.disk_state.helpers import AMOUNTS, driver_of, running
from tests.runtime.disk_state.states import Ledger, Slow
from tests.support.patience import until

pytestmark = pytest.mark.slow

BRISK = replace(STEADY, election_timeout_seconds=1.0)


class Edited(Slow):
    def total(self):
        return sum(self.amounts())


async def deploy(members, names, *held):
    for name in names:
        await members[name].read(Ledger.amounts)
        await members.stop(name)
        await members.start(name, state=Edited(*held))
    await members["a"].submit(0)
    for name in names:
        await until(lambda name=name: members[name].state.amounts() == [*AMOUNTS, 0])


@pytest.mark.parametrize("event", ["transfer", "failover"])
def test_changes_pass_an_endless_digest_and_the_comparison_ends_later(tmp_path, event):
    async def main():
        async with running(tmp_path, "abc", Slow, settings=BRISK) as members:
            members["a"].state.held.add("state_digest")
            await deploy(members, "bc", "state_digest")
            members["c"].state.db.execute("INSERT INTO amounts VALUES (0)")  # no result shows it
            if event == "transfer":
                await members["a"].transfer_master("b")
            else:
                members.cuts.isolate("a", "b", "c")
            await members.stop("a")
            assert await members["b"].submit(1) == sum(AMOUNTS) + 1
            for name in "bc":
                members[name].state.held.clear()
            await until(lambda: members["b"].status().repairs + members["c"].status().repairs)
            copies = [await members[name].read(Ledger.amounts) for name in "bc"]
            assert copies[0] == copies[1]

    run(main())


def test_owed_round_is_repeated_until_every_follower_has_reported(tmp_path):
    async def main():
        async with running(tmp_path, "abc", Slow, settings=BRISK) as members:
            comparison = driver_of(members["a"]).reconciler._comparison
            await members["b"].read(Ledger.amounts)
            members["b"].state.held.add("state_digest")
            owed_rounds = set()

            def is_repeated():
                if comparison._round and comparison._round.was_owed:
                    owed_rounds.add(comparison._round)
                return len(owed_rounds) > 1

            await until(lambda: len(comparison._up_to_date_followers()) == 2)
            comparison._schedule.on_whole_round_missed()
            comparison.plan()
            await until(is_repeated)
            members["b"].state.held.clear()
            await until(lambda: not (comparison._round or comparison._schedule.owes_whole_round))

    run(main())


def test_quick_digest_repairs_a_successor_before_it_leads(tmp_path):
    async def main():
        async with running(tmp_path, "abc", Slow) as members:
            await deploy(members, "b")
            members["b"].state.db.execute("INSERT INTO amounts VALUES (0)")
            await members["a"].submit(1)  # a round may have digested the previous sequence already
            await members["a"].transfer_master("b")
            assert await members["b"].read(Ledger.amounts) == [*AMOUNTS, 0, 1]

    run(main())


def test_waiting_snapshot_precedes_the_next_digest(tmp_path, monkeypatch):
    class Counted(Slow):
        def state_digest(self):
            self.calls.append("state_digest")
            return super().state_digest()

    async def main():
        async with running(tmp_path, "ab", Counted) as members:
            state = members["a"].state
            state.held.add("state_digest")
            monkeypatch.setattr(schedule.Schedule, "due_at", lambda *_: 0.0)
            monkeypatch.setattr(schedule.Schedule, "depth", lambda *_: schedule.Depth.WHOLE)
            await until(lambda: state.working)
            state.calls.clear()
            snapshot = asyncio.create_task(members["a"].snapshot())
            await asyncio.sleep(0)
            state.held.clear()
            await snapshot
            assert state.calls[0] == "snapshot"
            monkeypatch.undo()

    run(main())


class Fragile(Slow):
    """A ledger that can be neither scanned nor replaced while the file ``corrupt`` exists."""

    is_faulty = False
    failures = 0

    def check(self):
        if self.path.with_name("corrupt").exists():
            raise OSError("malformed page")

    def state_digest(self):
        yield from super().state_digest()
        self.check()
        if self.is_faulty:
            self.failures += 1
            raise NameError("tabel")

    def install(self, snapshot):
        self.check()
        super().install(snapshot)


class FragileAtOnce(Fragile):
    def state_digest(self):
        self.check()
        return Ledger.state_digest(self)


@pytest.fixture
def frequent_rounds(monkeypatch):
    monkeypatch.setattr(schedule, "PERIOD_TIMEOUTS", 0.02)
    monkeypatch.setattr(schedule, "PERIODIC_SHARE", 0.5)


@pytest.mark.usefixtures("frequent_rounds")
@pytest.mark.parametrize(
    ("kind", "corrupt"), [(Fragile, "a"), (Fragile, "ab"), (Fragile, "bc"), (FragileAtOnce, "b")]
)
def test_copy_whose_digest_raises_is_replaced(tmp_path, kind, corrupt, caplog):
    async def main():
        async with running(tmp_path, "abc", kind) as members:
            for name in corrupt:
                members[name].state.path.with_name("corrupt").touch()
            await until(lambda: all(members[name].status().repairs for name in corrupt))
            for name, member in members.running.items():
                assert await member.read(Ledger.amounts) == AMOUNTS
                assert ("state_digest raised" in member.status().divergence) == (name in corrupt)
                member.state.check()

    run(main())
    assert "files may be corrupt" in caplog.text


@pytest.mark.usefixtures("frequent_rounds")
def test_unreadable_master_is_replaced_while_a_member_is_down(tmp_path):
    async def main():
        async with running(tmp_path, "abc", Fragile, settings=BRISK) as members:
            await members.stop("c")
            members["a"].state.path.with_name("corrupt").touch()
            await until(lambda: members["a"].status().repairs)
            assert await members["a"].read(Ledger.amounts) == AMOUNTS

    run(main())


@pytest.mark.usefixtures("frequent_rounds")
@pytest.mark.parametrize("name", "ab")
def test_digest_that_raises_now_and_then_discards_no_copy(tmp_path, name):
    class Busy(Ledger):
        script = ()

        def state_digest(self):
            if self.script and self.script.pop():
                raise OSError("too many open files")
            return super().state_digest()

    async def main():
        async with running(tmp_path, "abc", Busy) as members:
            script = members[name].state.script = [False, False, False, True] * 2
            await until(lambda: not script)
            assert not any(each.status().divergences for each in members.running.values())

    run(main())


def test_copy_that_is_too_corrupt_to_install_is_replaced(tmp_path):
    class Undigested(Fragile):
        state_digest = None

        def apply(self, change, context):
            self.check()
            return super().apply(change, context)

    async def main():
        async with running(tmp_path, "abc", Undigested, settings=BRISK) as members:
            members["b"].state.path.with_name("corrupt").touch()
            await members["a"].submit(1)
            await until(lambda: members["b"].status().repairs)
            assert await members["b"].read(Ledger.amounts) == [*AMOUNTS, 1]

    run(main())


def test_digest_that_raises_everywhere_is_reported_and_repairs_nothing(tmp_path, caplog):
    class Faulty(Ledger):
        def state_digest(self):
            is_filled = bool(self.amounts())
            yield b""
            if is_filled:
                raise NameError("tabel")

    async def main():
        async with running(tmp_path, "abc", Faulty) as members:
            await members["a"].transfer_master("b")
            await until(lambda: "correct the class Faulty" in caplog.text)
            assert await members["c"].submit(1) == sum(AMOUNTS) + 1
            assert not any(each.status().divergences for each in members.running.values())

    run(main())


@pytest.mark.usefixtures("frequent_rounds")
def test_repairs_end_if_they_do_not_cure_the_digest(tmp_path):
    async def main():
        async with running(tmp_path, "abc", Fragile) as members:
            member = members["b"]
            member.state.is_faulty = True
            await until(lambda: member.state.failures > 4 * MAX_UNREADABLE_COPIES)
            assert member.status().repairs == MAX_UNREADABLE_COPIES
            assert not driver_of(member).replica.local.quarantined

    run(main())

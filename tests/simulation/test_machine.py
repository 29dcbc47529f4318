"""Simulated hosts run the real participant, and lose the same data in a fault as real hosts."""

import asyncio
from typing import Any

import pytest

from clusterconsensus.consensus.messages import Action
from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.checkers.durable_view import DurableView
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.checkers.models import CounterState
from clusterconsensus.simulation.checkers.snapshots import read_snapshot
from clusterconsensus.simulation.checkers.state_invariants import ClusterChecker
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.faults.bit_rot import damage, damage_last_write
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.simulation.operators import Operators
from clusterconsensus.simulation.world.disk import PowerFailure
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.worker import SimulatedWorker
from clusterconsensus.state import Readable
from tests.support.searches import how_many


def make(seed: int = 1, settings: Settings | None = None) -> Cluster:
    return Cluster(World(seed), CounterState, settings or Settings(segment_bytes=64 * KIB))


async def add(machine: Machine, number: int, timeout: float = 30.0) -> Any:
    return await machine.ask(
        lambda participant: participant.submit(["add", number], timeout=timeout)
    )


async def add_for_ever(machine: Machine) -> None:
    while True:
        await add(machine, 1)


def total(machine: Machine) -> int:
    assert machine.witness is not None
    assert isinstance(machine.witness.state, CounterState)
    return int(machine.witness.state.query(("get",)))


def test_real_participants_replicate_on_virtual_time() -> None:
    cluster = make()

    async def main() -> list[int]:
        await cluster.found("abc")
        results = [await add(cluster.machines[each], 1) for each in "abcabc"]
        await asyncio.sleep(1)
        return results

    assert cluster.run(main()) == [1, 2, 3, 4, 5, 6]
    assert [total(machine) for machine in cluster.up] == [6, 6, 6]
    assert cluster.world.now < 10


def test_failover_after_process_kill_is_immediate() -> None:
    cluster = make()

    async def main() -> float:
        await cluster.found("abc")
        await add(cluster.machines["a"], 5)
        began = cluster.world.now
        cluster.machines["a"].kill()
        assert await add(cluster.machines["b"], 1) == 6
        return cluster.world.now - began

    assert cluster.run(main()) < 0.2  # the disconnect triggers an early election (E13)
    assert cluster.ghost.sometimes["mastership"] == 2


def test_closing_master_counts_as_leader_until_successor_is_elected() -> None:
    """E11: an election requested at that moment may report success."""
    cluster = make()

    async def main() -> None:
        await cluster.found("abc")
        (master,) = cluster.masters
        master.close()
        assert cluster.masters == []
        assert cluster.leads(master)
        assert cluster.has_led(master.id, cluster.world.now)
        began = cluster.world.now
        assert await cluster.until(lambda: bool(cluster.masters), 5.0)
        assert not cluster.leads(master)
        assert not cluster.has_led(master.id, began + 0.1)

    cluster.run(main())


def test_failover_after_power_failure_waits_for_election_timeout() -> None:
    cluster = make()

    async def main() -> float:
        await cluster.found("abc")
        await add(cluster.machines["a"], 5)
        began = cluster.world.now
        cluster.machines["a"].crash()
        assert await add(cluster.machines["b"], 1) == 6
        return cluster.world.now - began

    assert 1.0 <= cluster.run(main()) < 3.0  # only E tells


@pytest.mark.essential
@pytest.mark.search
@pytest.mark.sample(1, "seed")
@pytest.mark.parametrize("seed", range(how_many(2, 8)))
def test_acknowledged_writes_survive_power_failure_of_all_members(seed: int) -> None:
    cluster = make(seed)

    async def main() -> int:
        await cluster.found("abc")
        acknowledged = 0
        for round_number in range(3):
            for _ in range(10):
                for each in "abc":
                    acknowledged = await add(cluster.machines[each], 1)
            for machine in cluster.machines.values():
                if (round_number + seed) % 2:
                    machine.crash()
                else:
                    machine.kill()
            for machine in cluster.machines.values():
                machine.start()
            assert await cluster.until(lambda: len(cluster.up) == 3, 10)
        return acknowledged

    assert cluster.run(main()) == 90
    assert cluster.machines["a"].starts == 4


def test_call_on_killed_process_raises_gone_error() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("a")
        machine = cluster.machines["a"]
        machine.disk_hangs = True
        answer = machine.ask(lambda participant: participant.submit(["add", 1]))
        await asyncio.sleep(0.1)
        machine.kill()
        with pytest.raises(GoneError) as died:
            await answer
        assert died.value.asked
        with pytest.raises(GoneError) as down:
            await machine.ask(lambda participant: participant.submit(["add", 1]))
        assert not down.value.asked

    cluster.run(main())


def test_member_restarts_after_power_failure_during_write() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("a")
        machine = cluster.machines["a"]
        machine.lose_power_at(2)  # the write happens, its sync does not
        with pytest.raises(GoneError):
            await add(machine, 1)
        assert not machine.runs
        machine.start()
        assert await cluster.until(lambda: machine.participant, 10)
        assert await add(machine, 1) in (1, 2)

    cluster.run(main())
    assert cluster.sometimes["power failure in the middle of an operation"] == 1


def test_master_with_hung_disk_steps_down_and_later_recovers() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("abc")
        first = cluster.machines["a"]
        assert await add(first, 1000) == 1000
        first.disk_hangs = True
        with pytest.raises(OutcomeUnknownError):
            await add(first, 1, timeout=0.5)
        assert await add(cluster.machines["b"], 10) in (1010, 1011)
        first.unhang()
        assert await add(first, 100) in (1110, 1111)

    cluster.run(main())
    assert cluster.sometimes["stepped down for a hung disk"] == 1


def test_corrupt_member_is_repaired_from_others() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("abc")
        for _ in range(20):
            await add(cluster.machines["a"], 1)
        machine = cluster.machines["c"]
        assert damage(machine, cluster.world.chance("rot"))
        assert machine.in_doubt
        assert not cluster.may_lose_another()
        assert cluster.has_majority()
        machine.kill()
        machine.start()
        assert machine.in_doubt
        assert await cluster.until(lambda: not machine.in_doubt, 10)
        assert cluster.may_lose_another()
        assert len(cluster.sound_voters()) == 3

    cluster.run(main())
    assert cluster.sometimes["started without a vote"] == 1
    assert cluster.sometimes["recovering left"] == 1


def test_checker_flags_corruption_that_was_not_injected() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("abc")
        for _ in range(20):
            await add(cluster.machines["a"], 1)
        machine = cluster.machines["c"]
        assert damage(machine, cluster.world.chance("rot"))
        machine.damage, machine.was_damaged = None, False  # as if nobody had done it
        machine.kill()
        machine.start()
        await asyncio.sleep(5)

    with pytest.raises(
        BrokenError, match="W3: c entered recovery although its disk was not corrupt"
    ):
        cluster.run(main())


@pytest.mark.slow
def test_member_with_unrecoverable_promise_is_replaced() -> None:
    cluster = make()
    operators = Operators(cluster, 10.0)

    async def main() -> None:
        await cluster.found("abc")
        for _ in range(20):
            await add(cluster.machines["a"], 1)
        a, _, c = cluster.machines.values()
        c.kill()
        assert damage_last_write(c, cluster.world.chance("rot"))
        c.is_paranoid = True
        c.start()
        assert await cluster.until(lambda: c.is_lost, 10)
        assert "cannot be recovered" in c.reason
        assert operators.absent() == [c]
        assert await operators.replace(a, c) == "ok"
        assert cluster.is_sound(cluster.voters()[-1])
        assert operators.absent() == []

    cluster.run(main())
    assert cluster.sometimes["damage refused"] == 1
    assert cluster.sometimes["replaced"] == 1
    assert len(cluster.sound_voters()) == 3


# -- snapshots

SMALL = Settings(
    segment_bytes=64 * KIB,
    snapshot_entries=5,
    keep_log_entries=1,
    max_kept_log_entries=10,
    chunk_bytes=128,
)


async def leave_behind(cluster: Cluster) -> Machine:
    """Partition a member until the entries that it lacks are compacted, then reconnect it."""
    await cluster.found("abc")
    a, _, c = cluster.machines.values()
    for other in "ab":
        cluster.network.cuts |= {("c", other), (other, "c")}
    for _ in range(40):
        await add(a, 1)
    cluster.network.cuts.clear()
    return c


@pytest.mark.slow
def test_member_behind_compacted_log_installs_snapshot() -> None:
    cluster = make(settings=SMALL)

    async def main() -> int:
        c = await leave_behind(cluster)
        assert await cluster.until(lambda: cluster.sometimes["snapshot installed"], 10)
        assert await add(c, 1) == 41
        assert await cluster.until(lambda: total(c) == 41, 10)
        return total(c)

    assert cluster.run(main()) == 41
    assert cluster.sometimes["snapshot taken"] > 5
    assert cluster.sometimes["log compacted"] > 5
    machine = cluster.machines["a"]
    found = [
        read_snapshot(path, machine.disk.durable_names[path]) for path in machine.snapshots.paths()
    ]
    assert len(found) == 2
    assert machine.snapshots.newest() == max(each.seq for each in found if each)
    machine.disk.flip(machine.snapshots.paths()[-1], 100, 1)
    machine.snapshots.forget()
    assert machine.snapshots.newest() == min(each.seq for each in found if each)


def test_checker_detects_snapshot_with_wrong_sequence(monkeypatch: pytest.MonkeyPatch) -> None:
    real = ClusterChecker.count_up_to
    cluster = make(settings=SMALL)
    monkeypatch.setattr(ClusterChecker, "count_up_to", lambda self, seq: real(self, seq - 1))
    with pytest.raises(BrokenError, match=r"I-14: a snapshot of . at \d+ holds"):
        cluster.run(leave_behind(cluster))


@pytest.mark.slow
def test_checker_detects_wrong_state_after_snapshot_install(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def install(self: CounterState, snapshot: Readable) -> None:
        self.total = 1 + int(snapshot.read()[0])

    cluster = make(settings=SMALL)

    async def main() -> None:
        await leave_behind(cluster)
        monkeypatch.setattr(CounterState, "install", install)
        await asyncio.sleep(10)

    with pytest.raises(BrokenError, match="I-14: the state of c after"):
        cluster.run(main())


def test_member_restarts_after_power_failure_during_snapshot() -> None:
    cluster = make(settings=SMALL)

    async def main() -> None:
        await cluster.found("a")
        machine = cluster.machines["a"]
        for operations in range(1, 8):
            machine.lose_power_at(operations, "/snapshot-")
            with pytest.raises(GoneError):
                await add_for_ever(machine)
            machine.start()
            assert await cluster.until(lambda: machine.participant, 10)

    cluster.run(main())
    assert cluster.sometimes["power failure in the middle of an operation"] == 7


# -- operators


def test_simulated_operator_changes_membership() -> None:
    cluster = make()
    operators = Operators(cluster, 10.0)

    async def main() -> None:
        await cluster.found("abc")
        a, b, c = cluster.machines.values()
        d = cluster.add_machine("d")
        assert await operators.prepare_to_join(d)
        assert await operators.ask(b, Action.ADD_LEARNER, d) == "ok"
        assert operators.in_configuration(voters=False) == [d]
        assert await operators.ask(c, Action.PROMOTE, d) == "ok"
        assert await operators.ask(c, Action.TRANSFER, d) == "ok"
        assert cluster.masters == [d]
        assert await operators.ask(a, Action.REMOVE, d) == "ok"  # which hands over first
        assert operators.non_members() == [d]
        assert await operators.ask(a, Action.TRANSFER, d) == "refused"
        assert await operators.ask(a, Action.PRIORITY, b, priority=3) == "ok"
        # A removed member can rejoin only with an empty disk.
        assert await operators.ask(a, Action.ADD, d) == "refused"
        assert await operators.prepare_to_join(d)
        assert await operators.ask(a, Action.ADD, d) == "ok"
        assert len(cluster.sound_voters()) == 4

    cluster.run(main())
    assert cluster.sometimes["master removed"] == 1
    assert cluster.sometimes["handed over"] >= 2


def test_simulated_operator_avoids_changes_that_lose_quorum() -> None:
    cluster = make()
    operators = Operators(cluster, 10.0)

    async def main() -> None:
        await cluster.found("abc")
        a, b, c = cluster.machines.values()
        c.crash()
        c.wipe()
        assert await operators.ask(a, Action.REMOVE, b) == "no"
        assert await operators.ask(a, Action.DEMOTE, b) == "no"
        assert await operators.ask(a, Action.REMOVE, c) == "ok"
        assert cluster.may_leave(operators.configuration().seats[1].incarnation)
        cluster.leaving[operators.configuration().seats[0].incarnation] = None
        assert not cluster.may_leave(operators.configuration().seats[1].incarnation)

    cluster.run(main())


def test_checker_detects_membership_change_that_falsely_reports_success(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = make()
    operators = Operators(cluster, 10.0)

    async def call(self: object, member_id: str, timeout: float | None = None) -> None:
        return None

    monkeypatch.setattr(Participant, "demote_participant", call)

    async def main() -> None:
        await cluster.found("abc")
        a, b, _ = cluster.machines.values()
        await operators.ask(a, Action.DEMOTE, b)

    with pytest.raises(BrokenError, match="M6: DEMOTE b succeeded, but"):
        cluster.run(main())


# -- clocks


@pytest.mark.parametrize("leases", [False, True])
def test_clock_advances_during_freeze_only_with_lease_reads(leases: bool) -> None:
    cluster = make(settings=Settings(segment_bytes=64 * KIB, lease_reads=leases))

    async def main() -> tuple[float, float, float]:
        await cluster.found("a")
        machine = cluster.machines["a"]
        machine.set_clock(rate=2.0)
        before = machine.clock.time()
        machine.clock.freeze()
        await asyncio.sleep(3)
        frozen = machine.clock.time() - before
        machine.clock.resume()
        resumed = machine.clock.time() - before
        await asyncio.sleep(1)
        machine.set_clock(jump=10.0)
        return frozen, resumed, machine.clock.time() - before

    passed = 6.0 if leases else 0.0
    assert cluster.run(main()) == pytest.approx((passed, passed, passed + 2.0 + 10.0))


def test_wiped_member_restarts_unjoined() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("abc")
        await add(cluster.machines["a"], 1)
        machine = cluster.machines["c"]
        machine.crash()
        machine.wipe()
        machine.start()
        assert await cluster.until(lambda: machine.participant, 10)
        await asyncio.sleep(5)
        assert machine.life is not None
        assert machine.life.local.role == "unjoined"
        assert len(cluster.sound_voters()) == 2
        assert cluster.has_majority()
        assert not cluster.may_lose_another()

    cluster.run(main())


@pytest.mark.slow
def test_durable_view_matches_journal_state() -> None:
    cluster = make()

    async def main() -> None:
        await cluster.found("abc")
        for number in range(30):
            await add(cluster.machines["abc"[number % 3]], 1)
        await asyncio.sleep(1)

    cluster.run(main())
    for life in cluster.lives.values():
        log = life.local.log
        assert life.durable_log.last_seq == log.durable_seq == log.last_seq
        assert life.durable_promise == life.local.promised_durable
        assert all(
            life.durable_log.ballot_at(seq) == log.ballot_at(seq)
            for seq in range(1, log.last_seq + 1)
        )
        again = DurableView("/data", life.name.partition("@")[2])
        again.read(cluster.machine_of(life.name).disk)
        assert again.entries == life.durable_log.entries
        assert again.promised == life.durable_log.promised


def test_checker_detects_disk_that_ignores_syncs() -> None:
    """The checker reads the disk's durable contents instead of trusting the journal."""
    cluster = make()

    async def main() -> None:
        await cluster.found("a")
        cluster.machines["a"].disk.lie = True
        await add(cluster.machines["a"], 1)

    with pytest.raises(BrokenError, match="I-10"):
        cluster.run(main())


def test_simulated_worker_runs_calls_in_order_with_delays() -> None:
    world = World()
    loop = world.make_loop("a")
    times = iter((1.0, 2.0, float("inf"), 0.5))
    worker = SimulatedWorker(loop, lambda: next(times), lambda: None)
    reported: list[tuple[float, object]] = []

    def note(result: object, error: Exception | None) -> None:
        reported.append((world.now, result or type(error)))

    worker.call(lambda: "first", note)
    worker.call(lambda: 1 // 0, note)
    worker.call(lambda: "third", note)
    world.run(asyncio.sleep(10))
    assert reported == [(1.0, "first"), (3.0, ZeroDivisionError)]
    worker.go_on()
    world.run(asyncio.sleep(10))
    assert reported[2:] == [(10.5, "third")]


def test_power_failure_in_worker_kills_host_without_callbacks() -> None:
    world = World()
    loop = world.make_loop("a")
    died: list[float] = []
    worker = SimulatedWorker(loop, lambda: 1.0, lambda: died.append(world.now))
    reported: list[object] = []

    def fails() -> None:
        raise PowerFailure

    worker.call(fails, lambda result, error: reported.append(error))
    worker.call(lambda: None, lambda result, error: reported.append(result))
    world.run(asyncio.sleep(5))
    assert died == [1.0]
    assert reported == []

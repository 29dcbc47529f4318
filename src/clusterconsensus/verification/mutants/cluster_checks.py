"""Targeted checks that steer a simulated cluster into situations that random seeds rarely reach.

They need few assertions, because the simulator's invariant checks run throughout.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from clusterconsensus import calls
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import (
    ConsensusError,
    OutcomeUnknownError,
    SessionExpiredError,
    SnapshotError,
)
from clusterconsensus.participant import Participant
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.simulation.bootstrap_scenario import bootstrap
from clusterconsensus.simulation.checkers.models import CounterState
from clusterconsensus.simulation.checkers.quiescence import left_over
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.external_clients import ExternalClient
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import kind_of
from clusterconsensus.storage.records import HEADER_BYTES
from clusterconsensus.verification.mutants.unit_checks import DrillError, expect

LIMIT_SECONDS = 60.0
FORMING_SEEDS = (0, 1, 2, 3, 14, 15)
"""Seeds of the bootstrap scenario that together catch the mutants of bootstrapping."""


def _cluster(**settings: Any) -> Cluster:
    return Cluster(World(1), CounterState, Settings(segment_bytes=64 * KIB, **settings))


def _run(
    check: Callable[[Cluster], Awaitable[None]], until: float = LIMIT_SECONDS, **settings: Any
) -> None:
    """Run a check on a new cluster of a, b and c, whose master is a."""
    cluster = _cluster(**settings)

    async def main() -> None:
        await cluster.found("abc")
        await check(cluster)

    cluster.run(main(), until=until)


async def _add(participant: Participant[Any]) -> None:
    await participant.submit(["add", 1])


async def _compact_log(master: Machine, follower: Machine) -> None:
    """Compact two members' logs beyond the third one's. It needs ``keep_log_entries=1``."""
    for _ in range(3):
        await master.ask(_add)
        for machine in (master, follower):
            await machine.ask(Participant.snapshot)


async def _remove_c(participant: Participant[Any]) -> None:
    await participant.remove_participant("c")


async def _expect_unknown(call: Awaitable[Any]) -> OutcomeUnknownError:
    """Check that a call whose entry is not committed yet reports an unknown outcome (X4)."""
    try:
        await call
    except ConsensusError as error:
        if isinstance(error, OutcomeUnknownError) and error.refusal is None:
            return error
        raise DrillError(f"X4: the call was reported as not applied: {error!r}") from error
    raise DrillError("X4: the call succeeded before its entry was committed")


async def snapshot_before_a_configuration(cluster: Cluster) -> None:
    """Take a snapshot while a later configuration is committed but not yet applied (S5)."""

    a, b = cluster.machines["a"], cluster.machines["b"]
    b.work_slowly(0.05)
    for _ in range(10):
        await a.ask(_add)
    await a.ask(_remove_c)
    assert b.witness is not None
    expect(b.witness.applied < 10, "S5", "the slow member has applied everything already")
    try:
        await b.ask(Participant.snapshot)
    except SnapshotError as error:
        raise DrillError(f"S5: {error}") from error


async def crash_before_the_log_gives_way(cluster: Cluster) -> None:
    """Cut the power after a member stores a received snapshot, before it discards its log (S4).

    The member is a deposed master whose log ends in a configuration that no other member has.
    """

    a, b, c = (cluster.machines[each] for each in "abc")
    for other in "bc":
        cluster.network.cuts |= {("a", other), (other, "a")}
    removal = a.ask(_remove_c)
    await cluster.until(lambda: cluster.leads(b) or cluster.leads(c), 10)
    await _compact_log(b, c)
    crashes: list[Machine] = []

    def crash(machine: Machine) -> None:
        if not crashes:
            crashes.append(machine)
            machine.lose_power_at(1)

    cluster.on_install = crash
    cluster.network.cuts.clear()
    expect(
        await cluster.until(lambda: crashes and not a.runs, 10),
        "S4",
        "no snapshot was installed",
    )
    a.start()
    expect(await cluster.until(lambda: a.participant, 10), "S4", f"a is down: {a.reason}")
    removal.exception()


async def clients_are_answered(cluster: Cluster) -> None:
    """Check that a follower retains nothing of external clients' completed requests (I-22)."""

    async def ask(participant: Participant[Any]) -> None:
        session = await participant.open_session("shop")
        for number in range(1, 4):
            await participant.submit_in_session(session, number, [["add", 1]])

    b = cluster.machines["b"]
    await b.ask(ask)
    await asyncio.sleep(5)
    left = left_over(b.participant)
    expect(not left, "I-22", f"a member is not idle after serving all requests: {left}")


async def unknown_outcome_and_a_later_session(cluster: Cluster) -> None:
    """Lose a response and end the client's session: a retry must not reapply the change (X1)."""

    client = ExternalClient(cluster, "shop", Random(1))
    async with client:
        answered, lost = asyncio.Event(), asyncio.Event()
        ask = client.failover.ask

        async def hold(call: calls.Call, deadline: float, **options: Any) -> Any:
            found = await ask(call, deadline, **options)
            if not isinstance(call, calls.Submit) or answered.is_set():
                return found
            answered.set()
            await lost.wait()
            raise OutcomeUnknownError("the response was lost")

        client.failover.ask = hold  # type: ignore[method-assign]
        slow = asyncio.create_task(client.submit(["add", 1]))
        await answered.wait()
        # A client with the same name replaces the first client's session.
        async with ExternalClient(cluster, "shop", Random(2)) as other:
            await other.submit(["add", 10])
        await client.submit(["add", 100])
        lost.set()
        try:
            await slow
        except OutcomeUnknownError as error:
            with suppress(SessionExpiredError):
                await client.retry(error)
        total = await client.submit(["get"])
        expect(total == 111, "X1", f"1, 10 and 100 were added, but the total is {total}")


async def sequence_as_session_number(cluster: Cluster) -> None:
    """Check that no log sequence identifies a session: a restored cluster reuses them (X6)."""

    async def guess(participant: Participant[Any]) -> None:
        await participant.open_session("shop")
        for seq in range(1, participant.status().last_sequence + 1):
            with suppress(SessionExpiredError):
                await participant.submit_in_session(seq, 1, [["add", 1]])
                raise DrillError(f"X6: sequence {seq} was accepted as a session number")

    await cluster.machines["a"].ask(guess)


async def batch_before_a_change(cluster: Cluster) -> None:
    """Apply an atomic batch and a subsequent change in the same entry (I-15)."""

    async def ask(participant: Participant[Any]) -> None:
        batch = participant.submit_all([["add", 1], ["add", 1]])
        await asyncio.gather(batch, _add(participant))

    await cluster.machines["a"].ask(_add)
    await cluster.machines["a"].ask(ask)


async def carrier_stops(cluster: Cluster) -> None:
    """Stop a member cleanly after it has forwarded a client's change to the master (X4)."""

    async def ask(participant: Participant[Any]) -> None:
        session = await participant.open_session("shop")
        cluster.network.filter = lambda source, target, content: kind_of(content) == "Accepted"
        await participant.submit_in_session(session, 1, [["add", 1]])

    b = cluster.machines["b"]
    response = b.ask(ask)
    await asyncio.sleep(0.3)
    b.close()
    await _expect_unknown(response)


async def relayed_change_times_out(cluster: Cluster) -> None:
    """Time out a client's change that the master has appended: its outcome is unknown (X4)."""

    async def submit(participant: Participant[Any]) -> None:
        session = await participant.open_session("shop")
        cluster.network.filter = lambda source, target, content: kind_of(content) == "Accepted"
        await participant.submit_in_session(session, 1, [["add", 1]], timeout=0.3)

    await _expect_unknown(cluster.machines["b"].ask(submit))


async def retry_is_refused(cluster: Cluster) -> None:
    """Time out a client's change, then stop the cluster: a retry stays inconclusive (X4)."""

    async with ExternalClient(cluster, "shop", Random(1)) as client:
        await client.submit(["add", 1])
        cluster.network.filter = lambda source, target, content: kind_of(content) == "Accepted"
        error = await _expect_unknown(client.submit(["add", 1], timeout=0.5))
        for machine in cluster.machines.values():
            machine.kill()
        await _expect_unknown(client.retry(error, timeout=0.5))


async def snapshot_within_an_entry(cluster: Cluster) -> None:
    """Send a slow member a snapshot that covers the entry it is partway through (I-15)."""

    async def add_many(participant: Participant[Any]) -> None:
        await asyncio.gather(*(_add(participant) for _ in range(40)))

    a, b, c = (cluster.machines[each] for each in "abc")
    b.work_slowly(0.3)
    await a.ask(_add)
    await a.ask(add_many)
    await asyncio.sleep(0.5)
    for other in "ac":
        cluster.network.cuts |= {("b", other), (other, "b")}
    await _compact_log(a, c)
    assert b.witness is not None
    expect(1 < b.witness.applied < 41, "I-15", "the slow member is not partway through the entry")
    cluster.network.cuts.clear()
    received = await cluster.until(lambda: cluster.sometimes["snapshot received"], 30)
    expect(received, "S1", "no snapshot was sent")
    await asyncio.sleep(2)
    await a.ask(_add)
    await asyncio.sleep(5)


async def outcome_within_a_snapshot(cluster: Cluster) -> None:
    """Make a member skip, by snapshot, the entries that hold its own change and a client's.

    Both sessions expire before the snapshot arrives. The member must neither resend the changes in
    a new session (I-15) nor report them as not applied (X4).
    """

    async def add(participant: Participant[Any]) -> None:
        await participant.submit(["add", 1], timeout=50.0)

    async def open_session(participant: Participant[Any]) -> int:
        return await participant.open_session("shop")

    a, b, c = (cluster.machines[each] for each in "abc")
    await b.ask(_add)
    session = await b.ask(open_session)

    async def add_for_client(participant: Participant[Any]) -> None:
        await participant.submit_in_session(session, 1, [["add", 1]], timeout=50.0)

    cluster.network.cuts |= {("a", "b"), ("c", "b")}
    waiting = [b.ask(add), b.ask(add_for_client)]
    await asyncio.sleep(0.1)
    assert a.witness is not None
    expect(a.witness.applied == 3, "X3", "b's changes did not reach the master")
    closed = await cluster.until(lambda: cluster.sometimes["sessions closed"], 30)
    expect(closed, "X2", "idle sessions did not expire")
    await _compact_log(a, c)
    cluster.network.cuts.clear()
    outcomes = await asyncio.gather(*waiting, return_exceptions=True)
    applied = a.witness.applied
    expect(applied == 6, "I-15", f"six changes were sent, but {applied} were applied")
    for error in outcomes:
        unknown = isinstance(error, OutcomeUnknownError | SessionExpiredError)
        expect(unknown, "X4", f"b reported an unknown outcome as {error!r}")
        refusal = getattr(error, "refusal", None)
        expect(refusal is None, "X4", f"b reported the call as not applied: {refusal!r}")
    expect(cluster.sometimes["snapshot received"] > 0, "S1", "no snapshot was sent")


async def founder_with_a_damaged_beginning(cluster: Cluster) -> None:
    """Corrupt the block of the first member's log that records the other members (W4)."""

    founder = cluster.machines["a"]
    for _ in range(60):
        await founder.ask(_add)
    founder.kill()
    path = next(path for path in founder.disk.paths() if "journal-" in path)
    founder.disk.overwrite(path, HEADER_BYTES, bytes(range(256)) * 16)
    founder.note_damage(path)
    founder.start()
    expect(
        await cluster.until(lambda: founder.participant, 10),
        "W4",
        f"a is down: {founder.reason}",
    )


def forming_from_a_list() -> None:
    """Bootstrap clusters from a member list, under faults."""
    for seed in FORMING_SEEDS:
        bootstrap(seed)


def master_moved_during_an_absence() -> None:
    """Restart a member at a new address after the master has moved too.

    Neither knows the other's address, so the member must learn the master's from a follower.
    """
    cluster = _cluster()
    listed = cluster.members = {name: name for name in "abc"}

    def start_elsewhere(machine: Machine) -> None:
        machine.member = Member(machine.id, f"{machine.id}2")
        cluster.members = listed | {machine.id: machine.member.address}
        machine.start()

    async def main() -> None:
        a, b, c = (cluster.add_machine(name) for name in "abc")
        for machine in (a, b, c):
            machine.start()
        await asyncio.sleep(5)
        await c.ask(_add)
        c.kill()
        b.kill()
        start_elsewhere(b)
        await asyncio.sleep(10)
        await a.ask(lambda participant: participant.transfer_master("b"))
        start_elsewhere(c)
        await asyncio.sleep(10)
        try:
            await c.ask(_add)
        except ConsensusError as error:
            raise DrillError(f"I5: c did not find the master: {error}") from error

    cluster.run(main(), until=LIMIT_SECONDS)


CLUSTER_CHECKS: dict[str, Callable[[], None]] = {
    "batch before a change": partial(_run, batch_before_a_change),
    "carrier stops": partial(_run, carrier_stops),
    "clients are answered": partial(_run, clients_are_answered),
    "crash before the log gives way": partial(
        _run, crash_before_the_log_gives_way, keep_log_entries=1
    ),
    "forming from a list": forming_from_a_list,
    "founder with a damaged beginning": partial(_run, founder_with_a_damaged_beginning),
    "master moved during an absence": master_moved_during_an_absence,
    "outcome within a snapshot": partial(
        _run,
        outcome_within_a_snapshot,
        2 * LIMIT_SECONDS,
        keep_log_entries=1,
        session_expiry_seconds=10.0,
    ),
    "relayed change times out": partial(_run, relayed_change_times_out),
    "retry is refused": partial(_run, retry_is_refused),
    "sequence as session number": partial(_run, sequence_as_session_number),
    "snapshot before a configuration": partial(_run, snapshot_before_a_configuration),
    "snapshot within an entry": partial(_run, snapshot_within_an_entry, keep_log_entries=1),
    "unknown outcome and a later session": partial(_run, unknown_outcome_and_a_later_session),
}

"""Periodic actions and reminders wait again after they were due, and resends are not progress."""

import asyncio
import math
from unittest.mock import MagicMock

import pytest

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.messages import Build, Condition, Refusal
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.types import Member, Role
from clusterconsensus.errors import DiskFullError, OutcomeUnknownError
from clusterconsensus.runtime import apply_loop, journal_writer
from clusterconsensus.runtime.histograms import Histogram
from clusterconsensus.runtime.logger import LONGEST_SECONDS, LogBackoff
from clusterconsensus.runtime.membership import initial_members, tracker
from clusterconsensus.runtime.monitors import (
    clock_monitor,
    loop_monitor,
    name_conflict_monitor,
    quorum_monitor,
)
from clusterconsensus.runtime.requests.client_requests import ClientRequests
from clusterconsensus.runtime.requests.flow_control import SendWindow
from clusterconsensus.runtime.versions.repair import comparison, repairer, schedule
from clusterconsensus.runtime.versions.repair.summary import NoDigests, Summary
from clusterconsensus.runtime.versions.replay import recorder
from clusterconsensus.settings import Settings
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.consensus.one import FIRST, A, B, C, D, One, configuration_entry
from tests.runtime import helpers
from tests.support.virtual_time import now, run, seconds_with

OWN, PEER = Member("a", "a:1"), Member("b", "b:1")


def make_host(one=None, **settings):
    """Return a mock of a running member with a real core, in the running loop."""
    host = MagicMock(clock=now, settings=Settings(**settings))
    host.parts.settings, host.parts.replica = host.settings, (one or One()).replica
    host.parts.member, host.parts.cluster, host.parts.expected = OWN, "shop", ()
    host.parts.envelopes.take_rivals.return_value = []
    host.parts.environment.chance.getrandbits.return_value = 1
    host.messenger.reason.return_value = ""
    host.parts.applier.last_change_seq = 0
    return host


def calls(method, text=""):
    """Return a function that counts the calls of a mock whose arguments contain a text."""
    return lambda: sum(text in str(call.args) for call in method.call_args_list)


# -- reminders


def test_log_backoff_triples_its_interval_up_to_an_hour():
    backoff = LogBackoff(10)
    due = [second for second in range(15_000) if backoff.is_due(second)]
    assert due[:6] == [10, 30, 90, 270, 810, 2430]
    assert due[6:] == [2430 + hours * LONGEST_SECONDS for hours in (1, 2, 3)]


@pytest.mark.parametrize("cause", ["timer", "apply"])
def test_same_delay_of_the_loop_is_logged_once_per_period_and_a_doubled_one_at_once(cause):
    async def main():
        def delay(seconds=0.6):
            return monitor.on_timer(seconds) if cause == "timer" else monitor.on_slice(seconds, 1)

        logger = MagicMock()
        monitor, count = loop_monitor.LoopMonitor(logger, now, 1.0), calls(logger.warning)
        assert await seconds_with(delay, count, 150) == [0, 60, 120]
        assert await seconds_with(lambda: delay(1.2), count, 70) == [0, 60]

    run(main())


def test_slow_apply_is_not_also_logged_as_a_late_timer():
    async def main():
        logger = MagicMock()
        monitor = loop_monitor.LoopMonitor(logger, now, 1.0)
        monitor.on_slice(2, 1)
        monitor.on_timer(2)
        assert logger.warning.call_count == 1
        await asyncio.sleep(3)
        monitor.on_timer(2)
        assert logger.warning.call_count == 2

    run(main())


def test_name_conflict_is_logged_at_growing_intervals_and_its_end_once():
    async def main():
        host = make_host()
        monitor, logger = name_conflict_monitor.RivalMonitor(host), host.parts.logger
        host.parts.envelopes.cluster_id = "own"
        for _ in range(2):
            host.parts.envelopes.take_rivals.return_value = [(PEER, "other")]
            assert await seconds_with(monitor.check, calls(logger.error), 60) == [0, 1, 3, 9, 27]
            host.parts.envelopes.take_rivals.return_value = []
            ended = await seconds_with(monitor.check, calls(logger.warning), 60)
            assert ended == [name_conflict_monitor.SILENT_SECONDS - 1]

    run(main())


def test_wrong_clock_is_logged_at_growing_intervals_and_its_end_once():
    async def main():
        host = make_host()
        monitor, warning = clock_monitor.ClockMonitor(host), host.parts.logger.warning
        for _ in range(2):
            monitor.skews = lambda: {"a": 0, "b": 3600, "c": 0}
            assert await seconds_with(monitor.check, calls(warning), 60) == [2, 6, 18, 54]
            monitor.skews = lambda: {"a": 0, "b": 0, "c": 0}
            assert await seconds_with(monitor.check, calls(warning), 60) == [0]

    run(main())


async def logged_at(monitor, count, seconds):
    """Return the seconds at which a monitor, which has its own timer, has logged."""
    monitor.start()
    await asyncio.sleep(0.5)
    found = await seconds_with(lambda: None, count, seconds)
    monitor.stop()
    await asyncio.sleep(0.5)
    return found


def make_quorum_monitor(host, leaderless_since):
    leadership = MagicMock(leaderless_since=leaderless_since)
    monitor = quorum_monitor.QuorumMonitor(host, leadership, MagicMock(), MagicMock())
    monitor.certificate = monitor.clocks = monitor.transfers = MagicMock()
    monitor.obstacle = lambda: ""
    return monitor


def test_lack_of_a_master_is_logged_at_growing_intervals_and_its_end_once():
    async def main():
        host, since = make_host(), None
        monitor, warning = make_quorum_monitor(host, lambda: since), host.parts.logger.warning
        for _ in range(2):
            since = now()
            assert await logged_at(monitor, calls(warning, "no master"), 60) == [5, 15, 45]
            since = None
            assert await logged_at(monitor, calls(warning, "a master again"), 20) == [1]

    run(main())


def test_failed_reconnections_do_not_restart_an_absence():
    async def main():
        def reconnect():
            progress[B].contact_at = now()
            monitor.on_disconnected(one.local.log.configuration.seat(C))

        one = One()
        one.lead()
        host, progress = make_host(one), one.replica.master.progress
        monitor, logger = make_quorum_monitor(host, lambda: None), host.parts.logger
        progress[C].contact_at = 0
        reconnect()
        monitor.start()
        await asyncio.sleep(0.5)
        assert await seconds_with(reconnect, calls(logger.warning), 100) == [10, 30, 90]
        assert logger.info.call_count == 1
        monitor.stop()

    run(main())


# -- periodic actions


def test_progress_of_a_learner_is_published_once_per_period(monkeypatch):
    async def main():
        one = One(configuration_entry(2, FIRST, A, B, C, learner=D))
        one.lead()
        host = make_host(one)
        membership = tracker.MembershipTracker(host, MagicMock(), MagicMock())
        count = calls(host.publish)
        assert await seconds_with(lambda: membership.report_catch_up(now()), count, 12) == [
            0,
            5,
            10,
        ]

    monkeypatch.setattr(tracker, "CATCH_UP_REPORT_SECONDS", 5)
    run(main())


def test_idle_sessions_are_looked_for_once_per_period():
    async def main():
        def tick():
            if now() >= loop.session_scan_at:
                loop.close_idle_sessions(now())

        host = make_host()
        host.parts.replica.local.role, host.parts.applier.result_bytes = Role.MASTER, 0
        host.parts.applier.sessions.outcome_bytes.return_value = 0
        loop = apply_loop.ApplyLoop(host, *(MagicMock() for _ in range(9)))
        loop.session_scan_at, period = 0, int(apply_loop.LOOK_FOR_IDLE_SESSIONS_SECONDS)
        count = calls(host.parts.applier.sessions.idle)
        assert await seconds_with(tick, count, 2 * period + 1) == [0, period, 2 * period]

    run(main())


def test_preallocation_on_a_full_disk_is_repeated_once_per_pause(monkeypatch):
    async def main():
        def call(function, done):
            is_full = function is host.parts.journal.prepare_next
            attempts.extend([now()] * is_full)
            outcome = (None, DiskFullError("full")) if is_full else (0.0, None)
            asyncio.get_running_loop().call_soon(done, *outcome)

        def write():
            writer.add(Persist(1, commit=1))
            writer.flush()

        host, attempts = make_host(), []
        host.parts.writer.call = call
        host.parts.journal.stage.return_value = None
        writer = journal_writer.JournalWriter(host, lambda ticket: None)
        await seconds_with(write, attempts.__len__, 12)
        assert attempts == [0, 5, 10]

    monkeypatch.setattr(journal_writer, "DISK_FULL_PAUSE_SECONDS", 5)
    run(main())


def test_checkpoints_and_their_digests_wait_again_and_a_failure_is_logged_once(monkeypatch, caplog):
    async def main():
        def apply():
            applier.result_bytes += 1
            recording.on_applied()

        def digests(limit):
            spent.append(5.5 * recorder.DIGEST_SHARE)

        applier = MagicMock(applied=0, result_bytes=0, installing=False, failure=None)
        applier.isolated.side_effect = lambda function, *args: function(*args)
        worker, guard = MagicMock(), MagicMock(**{"digests.side_effect": digests})
        worker.call.side_effect = lambda write, done: done(None, OSError("full"))
        recording = recorder.Recorder(MagicMock(), "data", worker, applier, guard)
        await seconds_with(apply, lambda: 0, 20)
        assert (worker.call.call_count, guard.digests.call_count) == (11, 4)
        assert caplog.text.count("failed to record") == 1

    spent = []
    monkeypatch.setattr(recorder, "duration_clock", lambda loop: lambda: now() + sum(spent))
    monkeypatch.setattr(recorder, "INTERVAL_SECONDS", 2)
    run(main())


# -- comparisons and repairs


def make_schedule(is_small, seconds=0.0):
    """Return the schedule of a new master, and its followers, whose copies have matched."""
    host, follower = make_host(), Progress(1, 0)
    local = host.parts.replica.local
    local.build = follower.copy.build = Build(1)
    follower.copy.program = local.program
    follower.copy.matched_at = -100
    digester = MagicMock(was_small=is_small, whole_seconds=seconds, sample_seconds=0)
    digester.is_small.return_value = is_small
    rounds = schedule.Schedule(host, digester)
    rounds.on_leader()
    return rounds, {B: follower}


async def rounds_at(rounds, followers, seconds, is_urgent=False):
    def look():
        if now() >= rounds.due_at(followers):
            depths.append(rounds.depth(followers))
            rounds.on_begun(1, [B], depths[-1])
            rounds.on_ended(depths[-1], was_urgent=is_urgent)

    depths = []
    return await seconds_with(look, depths.__len__, seconds)


def test_small_state_is_compared_once_per_period():
    async def main():
        assert await rounds_at(*make_schedule(is_small=True), 16) == [5, 10, 15]

    run(main())


def test_large_state_is_sampled_once_per_period():
    async def main():
        rounds, followers = make_schedule(is_small=False)
        for _ in range(3):
            assert rounds.due_at(followers) == now() + Settings().election_timeout_seconds
            await asyncio.sleep(rounds.due_at(followers) - now())
            assert rounds.depth(followers) is schedule.Depth.SAMPLE
            rounds.on_ended(schedule.Depth.SAMPLE, was_urgent=False)

    run(main())


def test_follower_that_never_matches_gets_a_burst_of_comparisons_and_then_one_per_period():
    async def main():
        rounds, followers = make_schedule(is_small=True, seconds=100 * schedule.URGENT_SHARE)
        followers[B].copy.matched_at = -math.inf
        found = await rounds_at(rounds, followers, 250, is_urgent=True)
        assert found == [*range(schedule.URGENT_BURST + 1), 100, 200]

    run(main())


def test_silent_follower_is_asked_once_per_heartbeat_until_its_round_times_out():
    async def main():
        one = One(voters=(A, B))
        one.lead()
        follower = one.replica.master.progress[B]
        follower.copy.program = one.local.program = 7
        follower.copy.condition = Condition.INTACT
        host = make_host(one, heartbeat_seconds=0.25, election_timeout_seconds=2)
        host.first_number, asked = 1, []
        host.messenger.send.side_effect = lambda _, request: asked.append((request.number, now()))
        digester = MagicMock(whole_seconds=0, sample_seconds=0)
        summary = Summary(1, 0, NoDigests())
        digester.request.side_effect = lambda _, done, **options: call_soon(done, summary)
        call_soon = asyncio.get_running_loop().call_soon
        rounds = comparison.StateComparison(host, MagicMock(), digester, lambda: None)
        rounds.plan()
        for _ in range(48):
            await asyncio.sleep(1 / 16)
            rounds.plan()
        rounds.stop()
        first = [moment for number, moment in asked if number == asked[0][0]]
        assert first == [step / 4 for step in range(8)]
        assert asked[8] == (asked[0][0] + 1, 2.25)

    run(main())


@pytest.mark.slow
def test_repeated_divergence_is_logged_once_per_period_and_repaired_after_growing_pauses():
    async def main():
        def diverge():
            repairs.on_diverged(MagicMock(reason="it differs", is_replayable=False))

        host, snapshots = make_host(), MagicMock(**{"transfers.has_failed": False})
        host.parts.applier.is_outdated, requested_at = False, []
        host.post.side_effect = lambda event: requested_at.append(now())
        repairs = repairer.Repairer(host, MagicMock(), snapshots, lambda: None)
        snapshots.save_diverged.side_effect = lambda then: then()
        for _ in range(7):
            diverge()
            await asyncio.sleep(10)
        pauses = [moment % 10 for moment in requested_at]
        assert pauses == [0, 0.125, 0.25, 0.5, 1, 2, 2]
        assert await seconds_with(diverge, calls(host.parts.logger.error), 100) == [0, 60]
        repairs.stop()

    run(main())


# -- probes of the listed members


def make_roster(*expected, has_cluster):
    host = make_host(election_timeout_seconds=2)
    host.parts.expected, host.parts.envelopes.cluster_id = (OWN, *expected), "c1" * has_cluster
    host.messenger.redirected.return_value = {}
    host.parts.replica.local.has_active_master = lambda: True
    if not has_cluster:
        host.parts.replica = MagicMock(**{"local.log.last_seq": 0})
    roster = initial_members.Roster(host, MagicMock())
    roster.start()
    return roster, host


async def tick_for(roster, seconds):
    """Tick as the driver does, but eight times a second."""
    began = now()
    for step in range(1, 8 * seconds + 1):
        await asyncio.sleep(began + step / 8 - now())
        if now() >= roster.deadline:
            roster.on_tick(now())


def test_silent_member_is_probed_once_per_period_and_the_probes_do_not_hide_its_silence():
    async def main():
        roster, host = make_roster(PEER, has_cluster=False)
        await tick_for(roster, 10)
        assert host.messenger.contact.call_count == 11
        assert "missing: b (b:1): no response" in roster.obstacle
        assert host.parts.logger.log.call_count == 2

    run(main())


def test_listed_member_outside_the_cluster_is_probed_rarely():
    async def main():
        roster, host = make_roster(Member("z", "z:1"), has_cluster=True)
        await tick_for(roster, 3 * int(initial_members.UNKNOWN_PEER_SECONDS))
        assert host.messenger.contact.call_count == 3

    run(main())


# -- resends to a silent master


def test_client_request_is_resent_once_per_period_and_times_out_nevertheless():
    async def main():
        host = FakeHost(Settings(retry_seconds=2))
        requests = ClientRequests(host, SendWindow(host), Histogram())
        host.follow(B)
        requests.on_leader()
        future, began, sent_at = requests.submit(7, 1, b"x", 1, 7), host.now, []
        while not future.done():
            requests.flush()
            assert requests.deadline > host.now
            sent_at += [host.now - began] * (len(host.groups) - len(sent_at))
            host.now += 0.5
            requests.on_tick(host.now)
            assert host.now <= began + 7
        assert sent_at == [0, 2, 4, 6]
        assert isinstance(future.exception(), OutcomeUnknownError)

    run(main())


def test_submit_is_resent_once_per_period_and_times_out_nevertheless():
    async def main():
        bench = helpers.Bench(retry_seconds=2).serve(B)
        future = bench.submit(timeout=7)
        counts = [len(bench.flush()), *(len(bench.later(1.01)) for _ in range(7))]
        assert counts == [1, 0, 1, 0, 1, 0, 1, 0]
        assert isinstance(helpers.failure(future), OutcomeUnknownError)

    run(main())


def test_session_is_requested_once_per_period():
    async def main():
        def flush():
            bench.host.now += 1
            bench.flush()

        bench = helpers.Bench(retry_seconds=4)
        bench.lead(B)
        future = bench.submit(timeout=math.inf)
        assert await seconds_with(flush, lambda: len(bench.asked), 10) == [0, 4, 8]
        future.cancel()

    run(main())


def test_session_in_steady_use_is_kept():
    async def main():
        bench = helpers.Bench().serve(B)
        for number in range(1, 6):
            bench.host.now += bench.settings.session_expiry_seconds / 4
            future = bench.submit()
            assert [each.session for each in bench.flush()] == [7]
            bench.submits.on_reply(bench.sent[-1][1], Refusal.NONE, [b"\0"])
            assert future.done(), number

    run(main())

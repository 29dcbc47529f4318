"""The submit queue: grouping, resending, sessions and limits."""

import asyncio
import random
import sys
from collections.abc import Sequence
from unittest.mock import Mock

import pytest

from clusterconsensus.calls.outcomes import STALE
from clusterconsensus.consensus.messages import Group, Refusal
from clusterconsensus.consensus.sessions import decode_requests
from clusterconsensus.consensus.types import NO_MEMBER, Incarnation
from clusterconsensus.errors import (
    NotAppliedError,
    OutcomeUnknownError,
    OverloadedError,
    ParticipantClosedError,
    SessionExpiredError,
)
from clusterconsensus.runtime.requests.flow_control import SendWindow
from clusterconsensus.runtime.requests.submits import MAX_REQUESTS_PER_GROUP, SubmitQueue
from clusterconsensus.settings import KIB
from clusterconsensus.simulation.checkers.quiescence import left_over
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import Bench, changes, failure, quiet, request, run, session, unknown
from tests.runtime.helpers import Member as Machine
from tests.support.searches import how_many

B = Incarnation("b@1")
CLOSED = ParticipantClosedError("closed")


# -- sending


def test_submits_of_one_iteration_are_sent_as_one_group() -> None:
    async def main() -> None:
        bench = Bench().serve()
        futures = [bench.submit(b"%d" % n) for n in range(5)]
        (group,) = bench.flush()
        assert (group.session, group.first, group.count, group.acked_below) == (7, 1, 5, 1)
        assert decode_requests(group.body) == [b"0", b"1", b"2", b"3", b"4"]
        assert bench.flush() == []
        bench.submits.on_outcomes(1, [b"%d" % n for n in range(5)])
        assert await asyncio.gather(*futures) == [b"0", b"1", b"2", b"3", b"4"]
        assert len(bench.submits) == 0
        bench.submit()
        (group,) = bench.flush()
        assert (group.first, group.acked_below) == (6, 6)

    run(main())


def test_request_group_is_limited_by_max_batch_bytes() -> None:
    async def main() -> None:
        bench = Bench(max_batch_bytes=1 * KIB).serve()
        for _ in range(5):
            bench.submit(b"x" * 400)
        bench.submit(b"x" * 3 * KIB)
        bench.submit(b"x")
        bench.flush()
        assert bench.groups() == [(1, 2), (3, 2), (5, 1), (6, 1), (7, 1)]

    run(main())


def test_request_group_is_limited_by_request_count() -> None:
    async def main() -> None:
        bench = Bench().serve()
        for _ in range(2 * MAX_REQUESTS_PER_GROUP + 1):
            bench.submit(b"")
        sizes = [group.count for group in bench.flush()]
        assert sizes == [MAX_REQUESTS_PER_GROUP, MAX_REQUESTS_PER_GROUP, 1]

    run(main())


def test_request_group_holds_only_consecutive_numbers() -> None:
    async def main() -> None:
        bench = Bench().serve()
        futures = [bench.submit() for _ in range(5)]
        bench.flush()
        bench.submits.on_outcomes(2, [b""])
        bench.submits.on_outcomes(4, [b""])
        bench.host.asked.clear()
        bench.later(bench.settings.retry_seconds)
        assert bench.groups() == [(1, 1), (3, 1), (5, 1)]
        assert futures[1].done()

    run(main())


@pytest.mark.essential
def test_group_that_is_answered_in_parts_leaves_the_window_with_its_last_part() -> None:
    async def main() -> None:
        bench = Bench().serve()
        for count in (3, 1):
            for _ in range(count):
                bench.submit()
            bench.flush()
        in_flight = []
        for number in (1, 2, 3):
            bench.submits.on_outcomes(number, [b""])
            in_flight.append(len(bench.submits._in_flight))
        assert in_flight == [2, 2, 1]
        assert list(bench.submits._attempt_by_first_request) == [4]

    run(main())


def test_submits_wait_for_master_and_session() -> None:
    async def main() -> None:
        bench = Bench()
        future = bench.submit()
        assert bench.flush() == []
        bench.lead(B)
        assert bench.flush() == []
        assert bench.asked == [(B, 1)], "a session is asked for"
        bench.flush()
        assert len(bench.asked) == 1, "once in a while"
        bench.later(bench.settings.retry_seconds)
        assert bench.asked == [(B, 1), (B, 1)]
        bench.submits.on_session(1, 9)
        (group,) = bench.flush()
        assert group.session == 9
        assert bench.sent[0][0] == B
        bench.submits.on_outcomes(1, [b"r"])
        assert await future == b"r"

    run(main())


def test_session_is_requested_immediately_from_new_master() -> None:
    async def main() -> None:
        bench = Bench()
        bench.submit()
        bench.lead(B)
        bench.flush()
        bench.lead(NO_MEMBER)
        bench.flush()
        assert bench.asked == [(B, 1), (NO_MEMBER, 1)]

    run(main())


def test_refused_session_request_is_retried_with_higher_nonces() -> None:
    async def main() -> None:
        bench = Bench()
        bench.submit()
        bench.lead()
        for _ in range(5):
            bench.flush()
            bench.submits.on_session(bench.asked[-1][1], 0)
        nonces = [nonce for _, nonce in bench.asked]
        assert nonces == sorted(set(nonces))
        assert nonces[-1] >= 16, "they grow ever faster"
        bench.submits.on_session(nonces[0], 5)
        assert bench.submits.session == 0, "an answer to an earlier question counts for nothing"

    run(main())


def test_unanswered_submits_are_resent_with_same_numbers() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        bench.submit(b"x")
        bench.submit(b"y")
        (first,) = bench.flush()
        assert bench.later(0.5) == []
        again = bench.later(0.6)
        assert again == [first]
        attempts = [attempt for _, attempt, _ in bench.sent]
        assert len(set(attempts)) == 2, "each sending has a number of its own"

    run(main())


def test_new_submits_can_be_grouped_with_resent_ones() -> None:
    """And whatever overlaps, each is sent until it has its own outcome."""

    async def main() -> None:
        bench = Bench().serve(B)
        early = [bench.submit() for _ in range(3)]
        bench.flush()
        late = [bench.submit() for _ in range(2)]
        bench.later(1.1)
        assert bench.groups()[-1] == (1, 5)
        bench.submits.on_outcomes(1, [b"1", b"2", b"3"])
        assert await asyncio.gather(*early) == [b"1", b"2", b"3"]
        bench.host.asked.clear()
        assert bench.later(1.1)[-1].first in (1, 4), "the rest is asked for again"
        bench.lead(None)
        bench.later(20)
        for future in late:
            assert isinstance(failure(future), OutcomeUnknownError), "it was sent once"

    run(main())


def test_pending_submits_are_resent_immediately_to_new_master() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        bench.submit()
        bench.flush()
        bench.lead(None)
        bench.submit()
        assert bench.flush() == []
        bench.lead()
        bench.flush()
        assert [(to, group.first, group.count) for to, _, group in bench.sent] == [
            (B, 1, 1),
            (NO_MEMBER, 1, 2),
        ]

    run(main())


def test_refused_group_is_resent_after_short_delay() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        bench.submit()
        (group,) = bench.flush()
        bench.refuse()
        assert bench.flush() == []
        assert bench.later(0.05) == [group]

    run(main())


def test_partial_replies_complete_their_own_submits() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        futures = [bench.submit() for _ in range(3)]
        bench.flush()
        attempt = bench.sent[-1][1]
        bench.submits.on_reply(attempt, Refusal.NONE, [b"2", b"3"], 1)
        assert [future.done() for future in futures] == [False, True, True]
        bench.submits.on_reply(attempt, Refusal.NONE, [b"1"], 0)
        assert await asyncio.gather(*futures) == [b"1", b"2", b"3"]

    run(main())


@pytest.mark.parametrize("offset", [-1, 1, 3])
def test_reply_with_wrong_offset_or_attempt_is_ignored(offset: int) -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        futures = [bench.submit() for _ in range(3)]
        bench.flush()
        bench.submits.on_reply(bench.sent[-1][1], Refusal.NONE, [b"1", b"2", b"3"], offset)
        bench.submits.on_reply(99, Refusal.NONE, [b"1", b"2", b"3"], 0)
        bench.submits.on_reply(99, Refusal.NOT_APPENDED)
        assert not any(future.done() for future in futures)

    run(main())


# -- sessions


def test_session_expiry_fails_sent_submits_and_moves_unsent_to_new_session() -> None:
    """X2."""

    async def main() -> None:
        bench = Bench().serve(B)
        sent = [bench.submit() for _ in range(2)]
        bench.flush()
        unsent = bench.submit()
        bench.submits.on_reply(bench.sent[-1][1], Refusal.NONE, [None, None])
        for future in sent:
            assert isinstance(failure(future), SessionExpiredError)
        assert bench.flush() == []
        assert bench.asked == [(B, bench.submits.nonce)]
        bench.submits.on_session(bench.submits.nonce, 8)
        (group,) = bench.flush()
        assert (group.session, group.first, group.count) == (8, 3, 1)
        bench.submits.on_outcomes(3, [b"r"])
        assert await unsent == b"r"

    run(main())


def test_submit_known_to_be_unapplied_is_resent_in_new_session() -> None:
    """X2: this member applies every entry in order, and would have seen it."""

    async def main() -> None:
        bench = Bench().serve()
        unharmed = bench.submit()
        bench.flush()
        bench.submits.on_session_ended()
        bench.submits.on_session(bench.submits.nonce, 8)
        (again,) = bench.flush()
        assert (again.session, again.first) == (8, 1)
        # it may have been executed in an entry that the snapshot covers
        bench.submits.on_installed()
        bench.submits.on_session_ended()
        assert isinstance(failure(unharmed), SessionExpiredError)
        bench.submits.on_session(bench.submits.nonce, 9)
        assert bench.flush() == []

    run(main())


def test_submit_wakes_driver_after_expired_session_failed_all_queued_requests() -> None:
    async def main() -> None:
        bench = Bench().serve()
        (number,) = unknown(bench)
        queued = bench.submits.retry(number, None)
        bench.submits.on_session_ended()
        assert isinstance(failure(queued), SessionExpiredError)
        wake = bench.submits._wake = Mock()
        bench.submit()
        wake.assert_called_once()

    run(main())


def test_retried_submit_is_never_resent_in_new_session() -> None:
    async def main() -> None:
        bench = Bench().serve()
        (number,) = unknown(bench)
        again, fresh = bench.submits.retry(number, None), bench.submit()
        bench.flush()
        bench.submits.on_session_ended()
        assert isinstance(failure(again), SessionExpiredError)
        bench.submits.on_session(bench.submits.nonce, 8)
        assert [group.first for group in bench.flush()] == [number + 1]
        bench.submits.on_outcomes(number + 1, [b"\0"])
        assert await fresh == b"\0"

    run(main())


def test_idle_submit_queue_keeps_no_attempt_state() -> None:
    """Otherwise an idle session would count as needed, and expire."""

    async def main() -> None:
        bench = Bench().serve()
        late = bench.submit(timeout=0.5)
        bench.flush()
        bench.later(0.6)
        assert isinstance(failure(late), OutcomeUnknownError)
        bench.submits.on_outcomes(1, [b"\0"])
        answered = bench.submit()
        bench.flush()
        bench.later(3.0)
        bench.submits.on_outcomes(2, [b"\0"])
        assert await answered == b"\0"
        assert not left_over(bench.submits)
        ended = bench.submit()
        bench.flush()
        bench.submits.close(CLOSED, "closed")
        assert isinstance(failure(ended), OutcomeUnknownError)
        assert not left_over(bench.submits)

    run(main())


@pytest.mark.slow
def test_pending_table_shrinks_after_burst() -> None:
    async def main() -> None:
        bench = Bench(max_pending_changes=40_000).serve()
        room = sys.getsizeof(bench.submits._pending)
        for _ in range(40_000):
            bench.submit()
        for group in bench.flush():
            bench.submits.on_outcomes(group.first, [b""] * group.count)
        assert len(bench.submits) == 0
        assert sys.getsizeof(bench.submits._pending) == room, "each turn looks through all of it"

    run(main())


def test_an_idle_session_is_replaced_before_it_expires() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit()
        bench.flush()
        bench.submits.on_outcomes(1, [b"r"])
        assert await future == b"r"
        bench.host.now += bench.settings.session_expiry_seconds * 0.6
        bench.submit()
        assert bench.flush() == []
        assert bench.asked == [(B, 2)]

    run(main())


def test_a_session_is_kept_while_an_outcome_is_unknown() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        unknown(bench)
        bench.host.now += bench.settings.session_expiry_seconds * 0.6
        bench.submit()
        assert [group.session for group in bench.flush()] == [7]

    run(main())


# -- limits


def test_submits_beyond_max_pending_changes_are_rejected() -> None:
    async def main() -> None:
        bench = Bench(max_pending_changes=3)
        for _ in range(3):
            bench.submit()
        with pytest.raises(OverloadedError, match="max_pending_changes") as caught:
            bench.submit()
        assert "3" in str(caught.value)
        bench.serve().flush()
        bench.submits.on_outcomes(1, [b""])
        bench.submit()

    run(main())


def test_submits_beyond_max_pending_bytes_are_rejected() -> None:
    async def main() -> None:
        bench = Bench(max_change_bytes=4 * KIB, max_pending_bytes=4 * KIB)
        bench.submit(b"x" * 3 * KIB)
        with pytest.raises(OverloadedError, match=r"3072.*1025.*max_pending_bytes \(4096\)"):
            bench.submit(b"x" * (KIB + 1))
        bench.submit(b"x" * KIB)
        bench.serve().flush()
        bench.submits.on_outcomes(1, [b"", b""])
        bench.submit(b"x" * 4 * KIB)

    run(main())


def test_stuck_submit_cannot_grow_outcome_table_without_bound() -> None:
    async def main() -> None:
        bench = Bench(max_pending_changes=10).serve(B)
        first = bench.submit(timeout=1e6)
        bench.flush()
        for number in range(2, 22):
            bench.submit()
            bench.flush()
            bench.submits.on_outcomes(number, [b""])
        with pytest.raises(OverloadedError, match="max_pending_changes"):
            bench.submit()
        assert bench.sent[-1][2].acked_below == 1
        first.cancel()

    run(main())


def test_old_unknown_outcome_is_evicted_by_newer_submits() -> None:
    async def main() -> None:
        bench = Bench(max_pending_changes=10).serve(B)
        (old,) = unknown(bench)
        for number in range(2, 100):
            bench.submit()
            bench.flush()
            bench.submits.on_outcomes(number, [b""])
        assert bench.sent[-1][2].acked_below > old
        with pytest.raises(SessionExpiredError):
            bench.submits.retry(old, None)

    run(main())


def test_completed_submits_release_all_memory() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        for round_ in range(50):
            futures = [bench.submit(b"x" * 100) for _ in range(20)]
            bench.flush()
            if round_ % 3:
                bench.later(1.1)
            bench.submits.on_outcomes(bench.sent[-1][2].first, [b""] * 20)
            await quiet(*futures)
        bench.submits.on_tick(bench.host.now)
        submits = bench.submits
        assert not submits._pending
        assert not submits._attempts
        assert not submits._attempt_by_first_request
        assert not submits._retried
        assert submits.pending_bytes == 0
        assert submits.deadline == float("inf")

    run(main())


@pytest.mark.slow
def test_resend_records_are_released_when_submit_completes() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit(timeout=1000)
        bench.flush()
        bench.later(500)
        assert len(bench.sent) <= 502
        bench.submits.on_outcomes(1, [b"r"])
        assert await future == b"r"
        bench.submits.on_tick(bench.host.now)
        assert not bench.submits._attempts

    run(main())


# -- the end


def test_close_fails_sent_submits_as_unknown_and_unsent_as_closed() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        sent = bench.submit()
        bench.flush()
        unsent = bench.submit()
        bench.submits.close(CLOSED, "the participant closed")
        error = failure(sent)
        assert isinstance(error, OutcomeUnknownError)
        assert "the participant closed" in str(error)
        assert failure(unsent) is CLOSED
        assert len(bench.submits) == 0

    run(main())


# -- all of it together, against a real table of sessions


class World:
    """A master that appends, loses and repeats, with the real applier behind it."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.bench = Bench(retry_seconds=0.2, max_pending_changes=200)
        self.machine = Machine()
        self.seq = 0
        self.log: list[Group] = []
        self.replies: list[tuple[int, Sequence[bytes | None]]] = []
        self.taken = 0

    def append(self, attempt: int, group: Group) -> None:
        self.seq += 1
        self.machine.feed(changes(self.seq, group))
        found = self.machine.outcomes[-1]
        if self.chance.random() < 0.6:
            self.replies.append((attempt, found))

    def turn(self) -> None:
        rng, bench = self.chance, self.bench
        bench.later(rng.random() * 0.1)
        if bench.asked and not bench.submits.session:
            nonce = bench.asked[-1][1]
            self.seq += 1
            self.machine.feed(session(self.seq, nonce))
            bench.submits.on_session(nonce, self.machine.heard.sessions[-1][-1])
        arrived, self.taken = bench.sent[self.taken :], len(bench.sent)
        for _, attempt, group in arrived:
            fate = rng.random()
            if fate < 0.15:
                bench.submits.on_reply(attempt, Refusal.NOT_APPENDED)
            elif fate < 0.8:
                self.log.append(group)
                self.append(attempt, group)
        if self.log and rng.random() < 0.2:
            self.append(0, rng.choice(self.log))  # a late repetition
        rng.shuffle(self.replies)
        while self.replies and rng.random() < 0.8:
            attempt, found = self.replies.pop()
            bench.submits.on_reply(attempt, Refusal.NONE, found)
        if rng.random() < 0.05:
            bench.lead(None)
        elif rng.random() < 0.3:
            bench.lead(rng.choice([NO_MEMBER, B]))


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(5, 25)))
def test_random_schedules_apply_changes_at_most_once_with_correct_outcomes(seed: int) -> None:
    async def main() -> None:
        world = World(seed)
        bench, rng = world.bench, world.chance
        waiting: dict[int, asyncio.Future[bytes]] = {}
        ended: dict[int, BaseException | None] = {}
        value = 0
        for _ in range(300):
            for _ in range(rng.randrange(4)):
                value += 1
                data = request(value)
                assert isinstance(data, bytes)
                timeout = rng.choice([0.1, 0.5, 2.0])
                waiting[value] = bench.submits.submit(data, len(data), timeout)
            world.turn()
            for number, future in tuple(waiting.items()):
                if not future.done():
                    continue
                del waiting[number]
                error = ended[number] = future.exception()
                if isinstance(error, OutcomeUnknownError) and rng.random() < 0.7:
                    assert error.request is not None
                    waiting[number] = bench.submits.retry(error.request, 0.5)
                elif error is None:
                    assert future.result() != STALE
        applied = world.machine.recorder.applied
        assert len(applied) == len(set(applied)), "nothing was applied twice"
        assert len(applied) > 50
        # Deliver the messages that are still in flight.
        for group in world.log:
            world.append(0, group)
        late = set(world.machine.recorder.applied)
        for number, error in ended.items():
            if number in waiting:
                continue
            if error is None:
                assert number in applied
            elif isinstance(error, NotAppliedError):
                assert number not in late
        bench.submits.close(CLOSED, "the end")
        await quiet(*waiting.values())

    run(main())


def test_submit_with_earlier_deadline_wakes_driver() -> None:
    """Without a master nothing leaves the queue, so an earlier deadline must reset the timer."""

    async def main() -> None:
        host = FakeHost()
        submits = SubmitQueue(host, SendWindow(host))
        first = submits.submit(b"x", 1, 10.0)
        assert host.wakes == 1
        second = submits.submit(b"x", 1, 20.0)
        assert host.wakes == 1
        third = submits.submit(b"x", 1, 0.5)
        assert host.wakes == 2
        assert submits.deadline <= host.now + 0.5
        submits.close(ParticipantClosedError("closed"), "closed")
        for future in (first, second, third):
            assert isinstance(future.exception(), ParticipantClosedError)

    asyncio.run(main())


MIB = 1024 * KIB


def answer(bench: Bench, place: int = 0) -> None:
    """Give the outcomes of a group that was sent."""
    _, attempt, group = bench.sent[place]
    bench.submits.on_reply(attempt, Refusal.NONE, [b"ok"] * group.count)


def grown() -> tuple[Bench, list[asyncio.Future[bytes]]]:
    """Submit large changes to a fast master until 8 are in flight."""
    bench = Bench(window_bytes=8 * MIB).serve(B)
    futures = [bench.submit(bytes(MIB), 600.0) for _ in range(60)]
    sizes = [len(bench.flush())]
    while len(sizes) < 5:
        for place in range(len(bench.sent) - sizes[-1], len(bench.sent)):
            answer(bench, place)
        sizes.append(len(bench.flush()))
    assert sizes == [1, 2, 4, 8, 8], "more, the more answers come; the rest waits here"
    return bench, futures


@pytest.mark.slow
def test_slow_large_changes_are_sent_only_once() -> None:
    async def main() -> None:
        bench, futures = grown()
        for done in range(15, 60):
            bench.later(0.6)  # the last of 8 in flight waits for 4.8 s
            answer(bench, done)
            bench.flush()
        assert [group.first for _, _, group in bench.sent] == list(range(1, 61))
        assert await asyncio.gather(*futures) == [b"ok"] * 60

    run(main())


def test_submit_still_in_send_buffer_is_not_resent() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit()
        bench.flush()
        for _ in range(5):
            bench.host.backlog += 1.01
            assert bench.later(1.0) == []
        bench.host.backlog = 0.5
        assert len(bench.later(1.1)) == 1, "it has left, and nobody has answered"
        answer(bench)
        await future

    run(main())


def test_send_window_shrinks_when_master_is_overloaded() -> None:
    async def main() -> None:
        bench, futures = grown()
        for _, attempt, _ in bench.sent[15:]:
            bench.submits.on_reply(attempt, Refusal.OVERLOADED)
        assert bench.later(0.1) == []
        assert len(bench.later(0.3)) == 1
        bench.submits.close(ParticipantClosedError("closed"), "closed")
        await quiet(*futures)

    run(main())

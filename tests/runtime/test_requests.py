"""Pending reads and membership requests: batching, retries and timeouts."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from clusterconsensus.consensus.membership_changes import MembershipChange
from clusterconsensus.consensus.messages import (
    Action,
    ChangeMember,
    MembershipReply,
    ReadAsk,
    ReadTell,
)
from clusterconsensus.consensus.types import NO_MEMBER, Incarnation, Member
from clusterconsensus.errors import (
    MembershipError,
    NoMasterError,
    OverloadedError,
    ParticipantClosedError,
    ReadFailedError,
    RemovedError,
)
from clusterconsensus.runtime.requests.membership_requests import MembershipRequests
from clusterconsensus.runtime.requests.pending import RETRY_SOON_SECONDS
from clusterconsensus.runtime.requests.reads import ReadRequests
from clusterconsensus.settings import Settings
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import NEVER, failure, run

B = Incarnation("b@1")
M = MembershipChange(Action.ADD, Member("m", "10.0.0.1:1"))
N = MembershipChange(Action.REMOVE, Member("n", ""))
ANYBODY = MembershipChange(Action.TRANSFER, Member("", ""))
CLOSED = ParticipantClosedError("closed")


class Ticking(FakeHost):
    """Its clock advances on each read, like a real one."""

    def clock(self) -> float:
        self.now += 1e-6
        return self.now


class Readers:
    """``ReadRequests`` with a master that the test plays."""

    def __init__(self, leader: Incarnation | None = NO_MEMBER, **settings: Any) -> None:
        self.applier = SimpleNamespace(applied=0)
        self.host = Ticking(
            Settings(**settings).validate(),
            applier=self.applier,
            replica=SimpleNamespace(read_question=lambda number, lease: ReadAsk(number, lease)),
        )
        self.reads = ReadRequests(self.host)
        self.lead(leader)

    @property
    def asked(self) -> list[tuple[Incarnation, int]]:
        return [(to, asked.nonce) for to, asked in self.host.asked]

    def lead(self, leader: Incarnation | None) -> None:
        if leader != self.host.leader:
            self.host.follow(leader)
            self.reads.on_leader()

    def flush(self, applied: int = 0) -> None:
        self.applier.applied = applied
        self.reads.flush()

    def ready(self, number: int, seq: int, applied: int) -> None:
        self.applier.applied = applied
        self.reads.on_read_tell(ReadTell(number, True, seq))

    def refuse(self, number: int) -> None:
        self.reads.on_read_tell(ReadTell(number, False, 0))

    def later(self, seconds: float, applied: int = 0) -> None:
        end = self.host.now + seconds
        while (deadline := self.reads.deadline) <= end:
            self.host.now = max(self.host.now, deadline) + 0.001
            self.reads.on_tick(self.host.now)
            self.flush(applied)
        self.host.now = max(end, self.host.now)


def test_reads_of_one_iteration_share_one_request() -> None:
    async def main() -> None:
        readers = Readers()
        futures = [readers.reads.read(None) for _ in range(100)]
        readers.flush(0)
        assert readers.asked == [(NO_MEMBER, 1)]
        readers.ready(1, 5, 5)
        for future in futures:
            await future
        readers.flush(5)
        assert len(readers.asked) == 1

    run(main())


@pytest.mark.parametrize(("seconds", "sleeps"), [(0, True), (1, False)])
def test_pending_read_busy_polls_only_if_enabled(seconds: float, sleeps: bool) -> None:
    async def main() -> None:
        readers = Readers(busy_poll_seconds=seconds)
        future = readers.reads.read(None)
        readers.flush(0)
        for is_answered in (False, True):
            before = readers.host.now
            for _ in range(5):
                await asyncio.sleep(0)
            assert (readers.host.now == before) is (sleeps or is_answered)
            if not is_answered:
                readers.ready(1, 0, 0)
                await asyncio.sleep(0)
                await asyncio.sleep(0)
        await future

    run(main())


def test_reads_with_different_timeouts_use_separate_requests() -> None:
    async def main() -> None:
        readers = Readers()
        short, long = readers.reads.read(1), readers.reads.read(5)
        readers.flush(0)
        assert len(readers.asked) == 2
        readers.later(2)
        assert isinstance(short.error, ReadFailedError)
        assert not long.done

    run(main())


def test_read_waits_until_confirmed_sequence_is_applied() -> None:
    """L3."""

    async def main() -> None:
        readers = Readers(B)
        future = readers.reads.read(None)
        readers.flush(3)
        readers.ready(1, 5, 3)
        assert not future.done
        readers.reads.on_applied(4)
        assert not future.done
        readers.reads.on_applied(5)
        await future

    run(main())


def test_confirmed_read_times_out_if_sequence_is_never_applied() -> None:
    async def main() -> None:
        readers = Readers(B)
        future = readers.reads.read(2)
        readers.flush(3)
        readers.ready(1, 5, 3)
        readers.later(1)
        assert not future.done
        readers.later(2)
        error = future.error
        assert isinstance(error, ReadFailedError)
        assert "5" in str(error)
        assert readers.reads.deadline == NEVER

    run(main())


@pytest.mark.parametrize("count", [1, 2])
def test_read_without_master_times_out(count: int) -> None:
    async def main() -> None:
        readers = Readers(None)
        futures = [readers.reads.read(2) for _ in range(count)]
        readers.later(3)
        assert readers.asked == []
        for future in futures:
            error = future.error
            assert isinstance(error, ReadFailedError)
            assert "there is no master" in str(error)

    run(main())


def test_unanswered_read_request_is_resent() -> None:
    async def main() -> None:
        readers = Readers(B)
        future = readers.reads.read(None)
        readers.flush(0)
        readers.later(2.5)
        assert readers.asked == [(B, 1)] * 3
        readers.ready(1, 0, 0)
        await future

    run(main())


def test_refused_read_request_is_retried_soon() -> None:
    async def main() -> None:
        readers = Readers(B)
        readers.reads.read(None)
        readers.flush(0)
        readers.refuse(1)
        readers.flush(0)
        assert len(readers.asked) == 1
        readers.later(RETRY_SOON_SECONDS * 2)
        assert len(readers.asked) == 2
        readers.refuse(99)

    run(main())


def test_read_request_is_resent_immediately_to_new_master() -> None:
    async def main() -> None:
        readers = Readers(B)
        readers.reads.read(None)
        readers.flush(0)
        readers.lead(None)
        readers.flush(0)
        readers.lead(NO_MEMBER)
        readers.flush(0)
        assert readers.asked == [(B, 1), (NO_MEMBER, 1)]

    run(main())


def test_reads_beyond_max_pending_reads_are_rejected() -> None:
    async def main() -> None:
        readers = Readers(max_pending_reads=3)

        async def read() -> None:
            await readers.reads.read(None)

        tasks = [asyncio.create_task(read()) for _ in range(3)]
        await asyncio.sleep(0)
        with pytest.raises(OverloadedError, match="max_pending_reads"):
            await read()
        tasks[0].cancel()
        await asyncio.wait(tasks[:1])
        tasks.append(asyncio.create_task(read()))
        await asyncio.sleep(0)
        assert len(readers.reads) == 3
        readers.flush(0)
        readers.ready(1, 0, 0)
        await asyncio.gather(*tasks[1:])
        assert len(readers.reads) == 0

    run(main())


def test_close_fails_all_pending_reads() -> None:
    async def main() -> None:
        readers = Readers()
        confirmed = readers.reads.read(None)
        readers.flush(0)
        readers.ready(1, 9, 0)
        asked = readers.reads.read(None)
        readers.flush(0)
        new = readers.reads.read(None)
        readers.reads.close(CLOSED)
        assert confirmed.error is asked.error is new.error is CLOSED

    run(main())


class Asker:
    """``MembershipRequests`` with a master that the test plays."""

    def __init__(self, leader: Incarnation | None = NO_MEMBER) -> None:
        self.host = FakeHost()
        self.questions = MembershipRequests(self.host)
        self.lead(leader)

    @property
    def asked(self) -> list[tuple[Incarnation, int, MembershipChange]]:
        return [
            (
                to,
                asked.nonce,
                MembershipChange(
                    asked.action, Member(asked.id, asked.address), asked.priority, asked.force
                ),
            )
            for to, asked in self.host.asked
            if isinstance(asked, ChangeMember)
        ]

    def lead(self, leader: Incarnation | None) -> None:
        if leader != self.host.leader:
            self.host.follow(leader)
            self.questions.on_leader()

    def later(self, seconds: float) -> None:
        end = self.host.now + seconds
        while (deadline := self.questions.deadline) <= end:
            self.host.now = max(self.host.now, deadline) + 0.001
            self.questions.on_tick(self.host.now)
            self.questions.flush()
        self.host.now = max(end, self.host.now)


def test_membership_request_is_resent_until_answered() -> None:
    async def main() -> None:
        asker = Asker(B)
        future = asker.questions.change(M, None)
        asker.questions.flush()
        asker.later(1.5)
        assert asker.asked == [(B, 1, M)] * 2
        asker.questions.on_reply(MembershipReply(1, "", False))
        await future
        asker.questions.on_reply(MembershipReply(1, "", False))
        assert asker.questions.deadline == NEVER

    run(main())


def test_membership_request_retries_only_transient_refusals() -> None:
    async def main() -> None:
        asker = Asker(B)
        future = asker.questions.change(M, None)
        asker.questions.flush()
        asker.questions.on_reply(MembershipReply(1, "not now", True))
        assert not future.done()
        asker.later(RETRY_SOON_SECONDS * 2)
        assert len(asker.asked) == 2
        asker.questions.on_reply(MembershipReply(1, "never", False))
        error = failure(future)
        assert isinstance(error, MembershipError)
        assert str(error) == "never"

    run(main())


def test_membership_timeout_includes_reason() -> None:
    async def main() -> None:
        asker = Asker(B)
        silent = asker.questions.change(M, 1.0)
        reported = asker.questions.change(N, 1.0)
        asker.questions.flush()
        asker.questions.on_reply(MembershipReply(2, "it sleeps", True))
        asker.later(1.5)
        first, second = failure(silent), failure(reported)
        assert isinstance(first, MembershipError)
        assert "it has not answered" in str(first)
        assert "add member m (10.0.0.1:1)" in str(first)
        assert isinstance(second, MembershipError)
        assert "it sleeps" in str(second)
        assert "remove member 'n'" in str(second)

    run(main())


def test_membership_request_without_master_raises_no_master_error() -> None:
    async def main() -> None:
        asker = Asker(None)
        future = asker.questions.change(M, 1.0)
        asker.questions.flush()
        assert asker.asked == []
        asker.later(1.5)
        assert isinstance(failure(future), NoMasterError)

    run(main())


def test_close_fails_all_pending_membership_requests() -> None:
    async def main() -> None:
        asker = Asker()
        future = asker.questions.change(M, None)
        cancelled = asker.questions.change(M, None)
        cancelled.cancel()
        asker.questions.close(CLOSED)
        assert failure(future) is CLOSED

    run(main())


def test_cancelled_membership_request_is_not_resent() -> None:
    async def main() -> None:
        asker = Asker(B)
        future = asker.questions.change(N, None)
        asker.questions.flush()
        future.cancel()
        asker.later(5)
        assert len(asker.asked) == 1
        assert asker.questions.deadline == NEVER

    run(main())


def test_membership_requests_are_resent_immediately_to_new_master() -> None:
    async def main() -> None:
        asker = Asker(B)
        to_c = asker.questions.change(MembershipChange(Action.TRANSFER, Member("c", "")), None)
        removal = asker.questions.change(N, None)
        asker.questions.flush()
        asker.lead(None)
        asker.lead(Incarnation("c@1"))
        asker.questions.flush()
        assert [to for to, _, _ in asker.asked] == [B, B, "c@1", "c@1"]
        assert not to_c.done()
        assert not removal.done()

    run(main())


def test_transfer_without_target_completes_when_master_changes() -> None:
    """The next master must not be asked to hand over once more."""

    async def main() -> None:
        asker = Asker(B)
        future = asker.questions.change(ANYBODY, None)
        asker.questions.flush()
        asker.lead(None)
        assert not future.done()
        asker.lead(B)
        assert not future.done(), "it leads again"
        asker.questions.flush()
        asker.lead(NO_MEMBER)
        await future
        asker.questions.flush()
        assert {to for to, _, _ in asker.asked} == {B}

    run(main())


def test_unsent_transfer_request_goes_to_newly_elected_master() -> None:
    async def main() -> None:
        asker = Asker(None)
        future = asker.questions.change(ANYBODY, None)
        asker.questions.flush()
        asker.lead(B)
        asker.questions.flush()
        assert asker.asked == [(B, 1, ANYBODY)]
        assert not future.done()

    run(main())


def test_removal_completes_own_remove_request_and_fails_other_requests() -> None:
    async def main() -> None:
        asker = Asker(B)
        itself = asker.questions.change(MembershipChange(Action.REMOVE, Member("a", "")), None)
        other = asker.questions.change(N, None)
        gone = RemovedError("gone")
        asker.questions.on_removed("a", gone)
        await itself
        assert failure(other) is gone

    run(main())


def test_late_confirmation_of_an_earlier_read_does_not_make_the_copy_staler() -> None:
    async def main() -> None:
        readers = Readers()
        for seconds in (0.0, 0.2):
            readers.host.now += seconds
            readers.reads._ready.appendleft(
                (0, Mock(master_checksum=(0, 0), began_at=readers.host.now))
            )
        readers.reads._finish = Mock()  # type: ignore[method-assign]
        readers.flush()
        assert readers.reads._finish.call_count == 2
        assert readers.host.now - readers.reads._proven_at < 0.1

    run(main())

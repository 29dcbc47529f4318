"""Join requests, on the joining member and on the member that forwards them to the master."""

import asyncio
from types import SimpleNamespace
from typing import cast

from clusterconsensus.consensus.membership_changes import MembershipChange
from clusterconsensus.consensus.messages import Action, JoinAsk, MembershipReply
from clusterconsensus.consensus.types import Incarnation, Member, Seat, Standing
from clusterconsensus.errors import (
    MembershipError,
    MembershipPendingError,
    NoMasterError,
    ParticipantClosedError,
)
from clusterconsensus.runtime.membership.tracker import MAX_JOINS, JoinSponsor
from clusterconsensus.runtime.requests.membership_requests import (
    JOIN_AGAIN_SECONDS,
    JoinRequests,
    MembershipRequests,
)
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import NEVER, failure, run

ME = Member("d", "10.0.0.4:1")
D = Incarnation("d@1")
VOTER = Seat("d", "1", ME.address, Standing.VOTER)
LEARNER = Seat("d", "1", ME.address, Standing.LEARNER)
THERE = "10.0.0.1:1"
FIRST = 2**50 + 1
"""The number of the first request to be added."""


class Newcomer:
    """``JoinRequests`` with a world that the test plays."""

    def __init__(self) -> None:
        self.seat: Seat | None = None
        configuration = SimpleNamespace(seat=lambda name: self.seat)
        log = SimpleNamespace(committed_configuration=lambda commit: (1, configuration))
        local = SimpleNamespace(log=log, commit=1, name=D, has_active_master=lambda: False)
        self.host = FakeHost(member=ME, replica=SimpleNamespace(local=local))
        self.joins = JoinRequests(self.host)
        self.sent = self.host.contacted

    def flush(self, seat: Seat | None) -> None:
        """Run an iteration in which this member has the given configuration entry."""
        self.seat = seat
        self.joins.flush()

    def later(self, seconds: float, seat: Seat | None = None) -> None:
        end = self.host.now + seconds
        while (deadline := self.joins.deadline) <= end:
            self.host.now = max(self.host.now, deadline) + 0.001
            self.joins.on_tick(self.host.now)
            self.flush(seat)
        self.host.now = max(end, self.host.now)


def test_join_request_is_repeated_until_member_is_voter() -> None:
    async def main() -> None:
        newcomer = Newcomer()
        joins = newcomer.joins
        future = joins.join(THERE, False, 3, False, None)
        newcomer.flush(None)
        assert newcomer.sent == [(Member("", THERE), JoinAsk(FIRST, "d", ME.address, False, 3))]
        newcomer.later(1.5)
        assert len(newcomer.sent) == 2
        assert joins.on_reply(MembershipReply(FIRST, "", False))
        assert not future.done(), "only what it sees itself counts"
        newcomer.flush(LEARNER)
        assert not future.done()
        newcomer.flush(VOTER)
        await future
        assert not joins
        assert joins.deadline == NEVER
        assert not joins.on_reply(MembershipReply(FIRST, "", False))

    run(main())


def test_learner_join_completes_without_promotion() -> None:
    async def main() -> None:
        newcomer = Newcomer()
        future = newcomer.joins.join(THERE, True, 1, False, None)
        newcomer.flush(LEARNER)
        await future
        assert newcomer.sent == []

    run(main())


def test_join_retries_transient_refusal_and_fails_on_permanent_one() -> None:
    async def main() -> None:
        newcomer = Newcomer()
        future = newcomer.joins.join(THERE, False, 1, False, None)
        newcomer.flush(None)
        newcomer.joins.on_reply(MembershipReply(FIRST, "not now", True))
        newcomer.later(JOIN_AGAIN_SECONDS * 1.5)
        assert len(newcomer.sent) == 2
        newcomer.joins.on_reply(MembershipReply(FIRST, "never", False))
        error = failure(future)
        assert isinstance(error, MembershipError)
        assert str(error) == "never"

    run(main())


def test_join_timeout_includes_reason() -> None:
    async def main() -> None:
        newcomer = Newcomer()
        silent = newcomer.joins.join(THERE, False, 1, False, 1.0)
        reported = newcomer.joins.join("10.0.0.2:1", False, 1, False, 1.0)
        newcomer.flush(None)
        newcomer.joins.on_reply(MembershipReply(FIRST + 1, "it sleeps", True))
        newcomer.later(1.5)
        for future, why in ((silent, "no member responded"), (reported, "it sleeps")):
            error = failure(future)
            assert isinstance(error, MembershipPendingError)
            assert why in str(error)
        assert THERE in str(failure(silent))

    run(main())


def test_close_or_cancellation_ends_join() -> None:
    async def main() -> None:
        newcomer = Newcomer()
        future = newcomer.joins.join(THERE, False, 1, False, None)
        newcomer.joins.join(THERE, False, 1, False, None).cancel()
        newcomer.flush(None)
        assert len(newcomer.sent) == 1
        closed = ParticipantClosedError("closed")
        newcomer.joins.close(closed)
        assert failure(future) is closed

    run(main())


class Sponsor:
    """``JoinSponsor`` with a master that the test plays."""

    def __init__(self) -> None:
        self.asked: list[tuple[MembershipChange, asyncio.Future[None]]] = []
        self.host = FakeHost()
        self.sent = self.host.asked
        self.sponsor = JoinSponsor(self.host, cast(MembershipRequests, self))

    def change(self, change: MembershipChange, timeout: float | None) -> asyncio.Future[None]:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.asked.append((change, future))
        return future


def test_duplicate_join_requests_are_forwarded_to_master_once() -> None:
    async def main() -> None:
        sponsor = Sponsor()
        for _ in range(3):
            sponsor.sponsor.on_ask(D, JoinAsk(7, "d", ME.address, False, 2))
        ((change, future),) = sponsor.asked
        assert change == MembershipChange(Action.ADD, ME, 2)
        future.set_result(None)
        await asyncio.sleep(0)
        assert sponsor.sent == [(D, MembershipReply(7, "", False))]
        sponsor.sponsor.on_ask(D, JoinAsk(7, "d", ME.address, True))
        assert sponsor.asked[1][0] == MembershipChange(Action.ADD_LEARNER, ME)

    run(main())


def test_refusal_is_relayed_to_joining_member() -> None:
    async def main() -> None:
        for error, retryable in ((MembershipError("never"), False), (NoMasterError("none"), True)):
            sponsor = Sponsor()
            sponsor.sponsor.on_ask(D, JoinAsk(7, "d", ME.address))
            sponsor.asked[0][1].set_exception(error)
            await asyncio.sleep(0)
            assert sponsor.sent == [(D, MembershipReply(7, str(error), retryable))]
        sponsor = Sponsor()
        sponsor.sponsor.on_ask(D, JoinAsk(7, "d", ME.address))
        sponsor.asked[0][1].set_exception(ParticipantClosedError("closed"))
        await asyncio.sleep(0)
        assert sponsor.sent == [], "another member may help"

    run(main())


def test_concurrent_join_requests_are_limited() -> None:
    async def main() -> None:
        sponsor = Sponsor()
        for nonce in range(MAX_JOINS + 1):
            sponsor.sponsor.on_ask(D, JoinAsk(nonce, "d", ME.address))
        ((to, reply),) = sponsor.sent
        assert to == D
        assert isinstance(reply, MembershipReply)
        assert reply.retryable
        assert str(MAX_JOINS) in reply.refusal

    run(main())


def test_join_by_existing_member_requires_confirmation_from_target() -> None:
    async def main() -> None:
        newcomer = Newcomer()
        future = newcomer.joins.join(THERE, False, 1, True, 5.0)
        foreign = newcomer.joins.join("10.0.0.2:1", False, 1, True, 5.0)
        newcomer.later(1.5, VOTER)
        assert not future.done()
        newcomer.joins.on_reply(MembershipReply(FIRST, "", False))
        newcomer.flush(VOTER)
        await future
        newcomer.later(5.0, VOTER)
        assert "no member of its cluster" in str(failure(foreign))

    run(main())

"""``Client``: failover between members, error propagation and exactly-once submits."""

import asyncio
import math
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import msgspec
import pytest

from clusterconsensus import ApplyError, Member, Participant, calls, errors, sync
from clusterconsensus.client import Client, failover, session, submit_window
from clusterconsensus.errors import (
    ConsensusError,
    NoMasterError,
    NotAppliedError,
    OutcomeUnknownError,
    OverloadedError,
    ParticipantClosedError,
    SessionExpiredError,
    SettingsError,
    TransportError,
)
from clusterconsensus.transport.http import HttpTransport
from tests.participant.helpers import FAST
from tests.support.failed_tasks import no_task_raises
from tests.support.patience import until
from tests.transport.helpers import free_port, member, run
from tests.transport.http.helpers import Scripted, Stock, listening, served


async def error_of(call: Any) -> ConsensusError:
    """The error that a call ends with."""
    with pytest.raises(ConsensusError) as caught:
        await call
    return caught.value


def done(*values: Any) -> list[calls.Result]:
    return [calls.Result(value=value) for value in values]


def test_submits_carry_session_and_request_numbers() -> None:
    async def main() -> None:
        failed = calls.Result(error=calls.failure(ApplyError("ValueError", "no apples")))
        handler = Scripted(7, done(3), [*done(2), failed], [failed])
        async with served(handler) as address, Client(address, "shop", name="till") as asked:
            assert await asked.submit(["apple", 3]) == 3
            first, second = await asked.submit_all([["apple", -1], ["pear", -1]])
            assert first == 2
            assert isinstance(second, ApplyError)
            assert isinstance(await error_of(asked.submit("x")), ApplyError)
            assert await asked.submit_all([]) == []
        opening, *submits = handler.asked
        assert isinstance(opening, calls.OpenSession)
        assert opening.client == "till"
        for number, call in enumerate(submits, 1):
            assert isinstance(call, calls.Submit)
            assert (call.session, call.number) == (7, number)
            assert call.timeout_seconds is not None

    run(main())


def test_each_client_method_sends_matching_call() -> None:
    async def main() -> None:
        handler = Scripted(1, {"role": "master"}, *[1] * 10, {"sequence": 9})
        async with served(handler) as address, Client([address], "shop") as asked:
            assert await asked.read("apple", consistency="local", max_staleness_seconds=2.0) == 1
            assert await asked.status() == {"role": "master"}
            assert await asked.ping_master() == 1.0
            member = Member("d", "10.0.0.4:7001")
            await asked.add_participant(member, learner=True, priority=2)
            await asked.remove_participant("d", force=True)
            await asked.replace_participant(member)
            await asked.move_participant("d", member.address)
            await asked.promote_participant("d")
            await asked.demote_participant("d")
            await asked.set_priority("d", 3)
            await asked.transfer_master()
            await asked.start_election()
            assert await asked.snapshot() == {"sequence": 9}
        seen = [msgspec.structs.replace(call, timeout_seconds=None) for call in handler.asked]
        assert seen == [
            calls.Read(question="apple", consistency="local", max_staleness_seconds=2.0),
            calls.Status(),
            calls.Ping(),
            calls.Add(id="d", address=member.address, learner=True, priority=2),
            calls.Remove(id="d", force=True),
            calls.Replace(id="d", address=member.address),
            calls.Move(id="d", address=member.address),
            calls.Promote(id="d"),
            calls.Demote(id="d"),
            calls.Prioritize(id="d", priority=3),
            calls.Transfer(),
            calls.Elect(),
            calls.Snapshot(),
        ]

    run(main())


def test_infinite_timeout_is_accepted_and_nan_rejected() -> None:
    async def main() -> None:
        async with served(Scripted(4)) as address, Client(address, "shop") as asked:
            assert await asked.read(1, timeout=math.inf) == 4
            with pytest.raises(ValueError, match="not a number"):
                await asked.read(1, timeout=math.nan)

    run(main())


def test_client_fails_over_to_next_member() -> None:
    async def main() -> None:
        dead = f"127.0.0.1:{free_port()}"
        closed = Scripted(ParticipantClosedError("closing"))
        good = Scripted(1, 2)
        async with (
            served(closed) as first,
            served(good) as second,
            Client([dead, first, second], "shop") as asked,
        ):
            assert await asked.ping_master() == 1.0
            assert await asked.ping_master() == 2.0  # of the one that answered last
        assert len(closed.asked) == 1

    run(main())


def test_unanswered_submit_is_retried_with_same_request_number() -> None:
    async def main() -> None:
        async def die(call: calls.Call) -> object:
            raise RuntimeError("a defect")

        broken, good = Scripted(7, die), Scripted(done(3))
        async with (
            served(broken) as first,
            served(good) as second,
            Client([first, second], "shop") as asked,
        ):
            assert await asked.submit(["apple", 3]) == 3
        assert isinstance(broken.asked[1], calls.Submit)
        assert isinstance(good.asked[0], calls.Submit)
        assert (good.asked[0].session, good.asked[0].number) == (7, 1)

    run(main())


def test_rejection_after_lost_response_raises_outcome_unknown() -> None:
    async def main() -> None:
        async def die(call: calls.Call) -> object:
            raise RuntimeError("a defect")

        broken, strict = Scripted(7, die), Scripted(errors.InvalidChangeError("too large"))
        async with (
            served(broken) as first,
            served(strict) as second,
            Client([first, second], "shop") as asked,
        ):
            error = await error_of(asked.submit(["apple", 3]))
            assert type(error) is OutcomeUnknownError
            assert "too large" in str(error)

    run(main())


@no_task_raises("_ask")
def test_retry_resolves_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failover, "PAUSE_SECONDS", 100.0)  # after the first round no time is left

    async def main() -> None:
        unknown = OutcomeUnknownError("who knows")
        late = SessionExpiredError("too late")
        handler = Scripted(7, unknown, unknown, done(3), done(4), late, 8, done(5))
        async with served(handler) as address, Client(address, "shop", timeout=60) as asked:
            error = await error_of(asked.submit(["apple", 3]))
            assert type(error) is OutcomeUnknownError
            assert error.request == 1
            assert type(await error_of(asked.retry(error))) is OutcomeUnknownError
            assert await asked.retry(error) == 3
            assert await asked.retry(error) == 3, "known by now: nobody is asked"
            elsewhere = Client(address, "shop")
            assert isinstance(await error_of(elsewhere.retry(late)), SessionExpiredError)
            assert await asked.submit(["apple", 1]) == 4
            assert isinstance(await error_of(asked.submit(["apple", 1])), SessionExpiredError)
            assert await asked.submit(["apple", 1]) == 5
        numbers = [
            (call.session, call.number) for call in handler.asked if isinstance(call, calls.Submit)
        ]
        assert numbers == [(7, 1), (7, 1), (7, 1), (7, 2), (7, 3), (8, 4)]

    run(main())


def test_refused_retry_keeps_outcome_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second member refuses the request, but the first may have applied it."""
    monkeypatch.setattr(failover, "PAUSE_SECONDS", 100.0)  # after the first round no time is left

    async def main() -> None:
        unknown = OutcomeUnknownError("no answer came in time")
        refusals = [
            NoMasterError("nobody leads"),
            OverloadedError("too much waits"),
            errors.InvalidChangeError("too large here"),
            ParticipantClosedError("closing"),
        ]
        handler = Scripted(7, unknown, *refusals, done(3))
        async with served(handler) as address, Client(address, "shop", timeout=60) as asked:
            error = await error_of(asked.submit(["apple", 3]))
            assert isinstance(error, OutcomeUnknownError)
            for refusal in refusals:
                again = await error_of(asked.retry(error))
                assert type(again) is OutcomeUnknownError
                assert again.outcome is errors.Outcome.UNKNOWN
                assert str(refusal) in str(again)
            assert await asked.retry(error) == 3

    run(main())


def test_retry_without_reachable_member_keeps_outcome_unknown() -> None:
    async def main() -> None:
        async def die(call: calls.Call) -> object:
            raise RuntimeError("a defect")

        async with AsyncExitStack() as stack:
            async with served(Scripted(7, *[die] * 9)) as address:
                asked = await stack.enter_async_context(Client(address, "shop", timeout=0.5))
                error = await error_of(asked.submit(["apple", 3]))
                assert type(error) is OutcomeUnknownError
            assert type(await error_of(asked.retry(error, timeout=0.1))) is OutcomeUnknownError

    run(main())


@pytest.mark.parametrize("known", [True, False])
def test_sessionless_submit_is_not_retried_if_possibly_applied(
    known: bool,
) -> None:
    """Whether its answer is lost, or says that the outcome is unknown."""

    async def main() -> None:
        async def die(call: calls.Call) -> object:
            raise RuntimeError("a defect")

        first = Scripted(NoMasterError("nobody leads"))
        second = Scripted(OutcomeUnknownError("who knows") if known else die)
        third = Scripted(done(1))
        async with (
            served(first) as one,
            served(second) as two,
            served(third) as three,
            Client([one, two, three], "shop") as asked,
        ):
            error = await error_of(asked.call(calls.Submit(changes=[1])))
            assert type(error) is OutcomeUnknownError
        assert [len(handler.asked) for handler in (first, second, third)] == [1, 1, 0]

    run(main())


def ended() -> SessionExpiredError:
    """Return the error of a member that rejected a request for an unknown session."""
    return SessionExpiredError("it has ended", refusal=NotAppliedError("it has ended"))


def test_first_attempt_on_expired_session_is_resent_in_new_session() -> None:
    async def main() -> None:
        handler = Scripted(7, ended(), 8, done(3))
        async with served(handler) as address, Client(address, "shop") as asked:
            assert await asked.submit(["apple", 3]) == 3
        submits = [call for call in handler.asked if isinstance(call, calls.Submit)]
        assert [(call.session, call.number) for call in submits] == [(7, 1), (8, 1)]

    run(main())


def test_possibly_applied_submit_is_not_resent_in_new_session() -> None:
    async def main() -> None:
        async def die(call: calls.Call) -> object:
            raise RuntimeError("a defect")

        broken, other = Scripted(7, die), Scripted(ended(), 8, done(1))
        async with (
            served(broken) as first,
            served(other) as second,
            Client([first, second], "shop") as asked,
        ):
            error = await error_of(asked.submit(["apple", 3]))
            assert type(error) is SessionExpiredError
            assert error.refusal is None
            assert error.outcome is errors.Outcome.UNKNOWN
            assert await asked.submit(["pear", 1]) == 1
        assert len(other.asked) == 3

    run(main())


def test_retry_uses_only_the_original_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """X1: the session of a slow submit ends, and the next submit opens another one meanwhile."""
    monkeypatch.setattr(failover, "PAUSE_SECONDS", 100.0)  # after the first round no time is left

    async def main() -> None:
        lost = asyncio.Event()
        applied: list[tuple[int, Any]] = []

        async def answer(call: calls.Call) -> object:
            if isinstance(call, calls.OpenSession):
                return 100 + len(applied)
            assert isinstance(call, calls.Submit)
            if call.session == 100 and applied:
                raise SessionExpiredError("it has ended")
            applied.append((call.session, call.changes))
            if call.changes == ["slow"]:
                await lost.wait()
                raise RuntimeError("the answer is lost")
            return done(len(applied))

        async with (
            served(Scripted(*[answer] * 9)) as address,
            Client(address, "shop", timeout=60) as asked,
        ):
            slow = asyncio.ensure_future(asked.submit("slow"))
            await until(lambda: applied)
            assert isinstance(await error_of(asked.submit("b")), SessionExpiredError)
            assert await asked.submit("c") == 2
            lost.set()
            error = await error_of(slow)
            assert type(error) is OutcomeUnknownError
            assert isinstance(await error_of(asked.retry(error)), SessionExpiredError)
        assert applied == [(100, ["slow"]), (101, ["c"])]

    run(main())


def test_a_client_that_closes_ends_its_session() -> None:
    async def main() -> None:
        handler = Scripted(2**52, done(3), None)
        async with served(handler) as address, Client(address, "shop") as asked:
            assert await asked.submit(["apple", 3]) == 3
        assert isinstance(handler.asked[-1], calls.CloseSession)
        assert handler.asked[-1].session == 2**52
        sequence = Scripted(7, done(3))  # of members that know no end of a session
        async with served(sequence) as address, Client(address, "shop") as asked:
            assert await asked.submit(["apple", 3]) == 3
        assert len(sequence.asked) == 2
        dead = Scripted(2**52, done(3))
        async with AsyncExitStack() as stack, served(dead) as address:
            asked = await stack.enter_async_context(Client(address, "shop"))
            assert await asked.submit(["apple", 3]) == 3

    run(main())


def test_client_acknowledges_only_resolved_request_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """It never acknowledges a request number that it may still retry."""
    monkeypatch.setattr(failover, "PAUSE_SECONDS", 100.0)  # after the first round no time is left

    async def main() -> None:
        unknown = OutcomeUnknownError("who knows")
        handler = Scripted(7, done(1), done(2), unknown, done(4), done(3), done(5))
        async with served(handler) as address, Client(address, "shop", timeout=60) as asked:
            assert [await asked.submit(0), await asked.submit(0)] == [1, 2]
            error = await error_of(asked.submit(0))
            assert isinstance(error, OutcomeUnknownError)
            assert await asked.submit(0) == 4
            assert await asked.retry(error) == 3
            assert await asked.submit(0) == 5
        reported = [
            (call.number, call.acked_below)
            for call in handler.asked
            if isinstance(call, calls.Submit)
        ]
        assert reported == [(1, 1), (2, 2), (3, 3), (4, 3), (3, 3), (5, 5)]

    run(main())


def test_submits_in_flight_are_limited_to_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submit_window, "WINDOW", 2)

    async def main() -> None:
        go = asyncio.Event()

        async def wait(call: calls.Call) -> object:
            await go.wait()
            return done(1)

        handler = Scripted(7, wait, wait, done(2))
        async with served(handler) as address, Client(address, "shop") as asked:
            first = [asyncio.ensure_future(asked.submit(0)) for _ in range(2)]
            await until(lambda: len(handler.asked) == 3)
            assert isinstance(await error_of(asked.submit(0, timeout=0.01)), OverloadedError)
            third = asyncio.ensure_future(asked.submit(0))
            go.set()
            assert await asyncio.gather(*first, third) == [1, 1, 2]

    run(main())


def test_idle_session_is_replaced_before_next_submit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "SESSION_IDLE_SECONDS", 0.0)

    async def main() -> None:
        handler = Scripted(7, done(1), 8, done(2))
        async with served(handler) as address, Client(address, "shop") as asked:
            assert [await asked.submit(0), await asked.submit(0)] == [1, 2]

    run(main())


def test_transient_errors_are_retried() -> None:
    async def main() -> None:
        handler = Scripted(NoMasterError("nobody leads"), errors.NotReadyError("not yet"), 1)
        async with served(handler) as address, Client(address, "shop") as asked:
            assert await asked.read(0, timeout=60) == 1

    run(main())


def test_permanent_errors_are_raised_immediately() -> None:
    async def main() -> None:
        refused = errors.MembershipError("'d' has no seat")
        lost = errors.ElectionError("'a' leads")
        async with served(Scripted(refused, lost)) as address, Client(address, "shop") as asked:
            assert str(await error_of(asked.promote_participant("d"))) == "'d' has no seat"
            assert isinstance(await error_of(asked.start_election()), errors.ElectionError)

    run(main())


def test_error_gives_reason_when_no_member_can_serve_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(failover, "PAUSE_SECONDS", 100.0)  # after the first round no time is left

    async def main() -> None:
        dead = f"127.0.0.1:{free_port()}"
        async with Client(dead, "shop") as asked:
            error = await error_of(asked.submit(0, timeout=60))
            assert type(error) is NotAppliedError
            assert dead in str(error)
            assert "JSON cannot hold" in str(await error_of(asked.read(object())))
        assert isinstance(await error_of(asked.status()), ParticipantClosedError)
        nobody = Scripted(NoMasterError("nobody leads"))
        async with served(nobody) as address, Client([address, dead], "shop") as asked:
            assert isinstance(await error_of(asked.read(0, timeout=60)), NoMasterError)

        async def other(scope: Any, receive: Any, send: Any) -> None:
            assert scope["type"] == "http"
            headers = [(b"location", b"http://elsewhere/")]
            await send({"type": "http.response.start", "status": 302, "headers": headers})
            await send({"type": "http.response.body", "body": b"<html>"})

        async with listening(other) as held, Client(held.address, "shop") as asked:
            assert "answered 302: <html>" in str(await error_of(asked.status()))

    run(main())


@pytest.mark.slow
@pytest.mark.usefixtures("each_loop")
def test_client_submits_exactly_once_across_master_failover(tmp_path: Path) -> None:
    async def main() -> None:
        members = [member(name) for name in "abc"]
        running = {
            one.id: Participant(
                cluster="shop",
                member=one,
                state=Stock(),
                directory=tmp_path / one.id,
                transport=HttpTransport(one.address),
                settings=FAST,
            )
            for one in members
        }
        for participant in running.values():
            await participant.start()
        await running["a"].init_master()
        async with Client([one.address for one in members], "shop", timeout=40.0) as asked:
            for one in members[1:]:
                await asked.add_participant(one)
            sold = [await asked.submit(["apple", 1]) for _ in range(10)]
            closing = asyncio.ensure_future(running.pop("a").aclose())
            sold += await asyncio.gather(*(asked.submit(["apple", 1]) for _ in range(30)))
            await closing
            sold += [await asked.submit(["apple", 1]) for _ in range(10)]
            assert sorted(sold) == list(range(1, 51))
            assert await asked.read("apple") == 50
        for participant in running.values():
            await participant.aclose()

    run(main())


def test_invalid_addresses_raise_at_construction() -> None:
    with pytest.raises(SettingsError, match="at least one"):
        Client([], "shop")
    with pytest.raises(TransportError, match="no port"):
        Client(["10.0.0.1"], "shop")


def test_oversized_submit_raises_invalid_change_error() -> None:
    async def main() -> None:
        async with (
            served(Scripted(1), limit=10_000) as address,
            Client([address], "shop") as client,
        ):
            with pytest.raises(errors.InvalidChangeError, match="more than 10000 bytes"):
                await client.submit("x" * 20_000)

    run(main())


@pytest.mark.essential
@pytest.mark.parametrize("is_blocking", [False, True])
def test_retry_returns_or_raises_what_the_first_call_would_have(monkeypatch, is_blocking):
    monkeypatch.setattr(failover, "PAUSE_SECONDS", 100.0)  # after the first round no time is left
    lost = OutcomeUnknownError("no response")
    failed = [calls.Result(error=calls.failure(ApplyError("ValueError", "no apples")))]

    async def check(call):
        async def retried(name, change):
            return await call("retry", await error_of(call(name, change)))

        assert await retried("submit", "x") == [1, 2]
        with pytest.raises(ApplyError, match="no apples"):
            await retried("submit", "x")
        assert await retried("submit_all", ["x"]) == [3]
        assert [type(each) for each in await retried("submit_all", ["x"])] == [ApplyError]

    async def main():
        handler = Scripted(7, lost, done([1, 2]), lost, failed, lost, done(3), lost, failed)
        async with served(handler) as address:
            if is_blocking:
                client = await asyncio.to_thread(sync.Client, address, "shop", timeout=60)
                await asyncio.to_thread(client.__enter__)
                try:
                    await check(lambda name, given: asyncio.to_thread(getattr(client, name), given))
                finally:
                    await asyncio.to_thread(client.close)
            else:
                async with Client(address, "shop", timeout=60) as client:
                    await check(lambda name, given: getattr(client, name)(given))

    run(main())

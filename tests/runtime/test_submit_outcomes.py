"""The outcome that a caller gets when a submit times out or is retried."""

import pytest

from clusterconsensus.consensus.messages import Refusal
from clusterconsensus.consensus.types import NO_MEMBER, Incarnation
from clusterconsensus.errors import (
    NoMasterError,
    NotAppliedError,
    OutcomeUnknownError,
    OverloadedError,
    ParticipantClosedError,
    SessionExpiredError,
)
from clusterconsensus.runtime.requests.unknown_outcomes import MAX_UNKNOWN, UnknownOutcomes
from clusterconsensus.settings import KIB
from tests.runtime.helpers import Bench, failure, quiet, run, unknown

B = Incarnation("b@1")
CLOSED = ParticipantClosedError("closed")


# -- when the time is up


def test_timeout_without_master_raises_no_master_error() -> None:
    async def main() -> None:
        bench = Bench()
        future = bench.submit(timeout=3)
        bench.later(2.9)
        assert not future.done()
        bench.later(0.2)
        error = failure(future)
        assert isinstance(error, NoMasterError)
        assert "request 1" in str(error)

    run(main())


def test_timeout_after_only_refused_attempts_raises_no_master_error() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit(timeout=0.03)
        bench.flush()
        bench.refuse()
        bench.host.now += 0.04
        bench.submits.on_tick(bench.host.now)
        assert isinstance(failure(future), NoMasterError)

    run(main())


def test_overloaded_error_names_the_masters_limit() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit(timeout=0.03)
        bench.flush()
        bench.refuse(Refusal.OVERLOADED)
        bench.host.now += 0.04
        bench.submits.on_tick(bench.host.now)
        error = failure(future)
        assert isinstance(error, OverloadedError)
        assert isinstance(error, NotAppliedError)
        assert "max_staged_bytes" in str(error)

    run(main())


def test_unanswered_submit_times_out_with_unknown_outcome() -> None:
    """X4."""

    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit(timeout=3)
        bench.flush()
        bench.later(3.1)
        error = failure(future)
        assert isinstance(error, OutcomeUnknownError)
        assert error.request == 1

    run(main())


def test_refusal_after_unanswered_attempt_keeps_outcome_unknown() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        future = bench.submit(timeout=1.5)
        bench.flush()
        bench.lead(NO_MEMBER)
        bench.flush()
        bench.refuse()
        bench.lead(None)
        bench.later(1.6)
        assert isinstance(failure(future), OutcomeUnknownError)

    run(main())


def test_each_submit_has_its_own_timeout() -> None:
    async def main() -> None:
        bench = Bench()
        futures = {seconds: bench.submit(timeout=seconds) for seconds in (5, 1, 3)}
        for seconds in (1, 3, 5):
            bench.later(1.5)
            assert isinstance(failure(futures[seconds]), NoMasterError)
            if seconds < 5:
                assert not futures[seconds + 2].done()
            bench.later(0.5)

    run(main())


# -- retry


def test_retry_resends_with_same_request_number() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        (number,) = unknown(bench)
        future = bench.submits.retry(number, None)
        (group,) = bench.flush()
        assert (group.first, group.count) == (number, 1)
        bench.submits.on_reply(bench.sent[-1][1], Refusal.NONE, [b"r"])
        assert await future == b"r"
        with pytest.raises(SessionExpiredError):
            bench.submits.retry(number, None)

    run(main())


def test_unresolved_request_is_never_acknowledged() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        first, second = unknown(bench, 2)
        waiting = [bench.submit() for _ in range(3)]
        assert bench.flush()[-1].acked_below == first
        retried = bench.submits.retry(second, None)
        assert {group.acked_below for group in bench.flush()} == {first}
        bench.submits.on_outcomes(3, [b"", b"", b""])
        again = bench.submits.retry(first, None)
        bench.submit()
        assert {group.acked_below for group in bench.flush()} == {first}
        bench.submits.on_outcomes(first, [b"1"])
        bench.submit()
        assert {group.acked_below for group in bench.flush()} == {second}
        bench.submits.on_outcomes(second, [b"2"])
        bench.submit()
        assert bench.flush()[-1].acked_below > second
        await quiet(*waiting, again, retried)

    run(main())


def test_acknowledgement_stays_below_lowest_unknown_outcome() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        long, short = bench.submit(timeout=2), bench.submit(timeout=1.9)
        bench.flush()
        bench.later(3)
        assert isinstance(failure(long), OutcomeUnknownError)
        assert isinstance(failure(short), OutcomeUnknownError)
        bench.submit()
        assert bench.flush()[-1].acked_below == 1

    run(main())


def test_a_retry_without_an_answer_may_be_retried() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        first, second = unknown(bench, 2)
        for _ in range(3):
            future = bench.submits.retry(first, 0.5)
            bench.flush()
            bench.later(0.6)
            assert isinstance(failure(future), OutcomeUnknownError)
        bench.submit()
        assert bench.flush()[-1].acked_below == first
        assert second == first + 1

    run(main())


@pytest.mark.parametrize("end", ["nobody leads", "refused", "closed"])
def test_failed_retry_keeps_outcome_unknown(end: str) -> None:
    """The first attempt may have been applied, whatever happens to the retry."""

    async def main() -> None:
        bench = Bench().serve(B)
        (number,) = unknown(bench)
        if end == "nobody leads":
            bench.lead(None)
        future = bench.submits.retry(number, 0.5)
        if end == "refused":
            bench.flush()
            bench.refuse()
            bench.host.now += 0.51
            bench.submits.on_tick(bench.host.now)
        elif end == "closed":
            bench.submits.close(CLOSED, "closed")
        else:
            bench.later(0.6)
        assert isinstance(failure(future), OutcomeUnknownError)

    run(main())


def test_a_retried_change_is_never_sent_in_another_session() -> None:
    """There it would be applied a second time."""

    async def main() -> None:
        bench = Bench().serve(B)
        (number,) = unknown(bench)
        bench.host.now += bench.settings.session_expiry_seconds * 0.9
        bench.submits.on_tick(bench.host.now)
        future = bench.submits.retry(number, None)
        (group,) = bench.flush()
        assert (group.session, group.first) == (7, number)
        future.cancel()

    run(main())


def test_retry_in_expired_session_raises_session_expired() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        (number,) = unknown(bench)
        other = bench.submit()
        bench.flush()
        future = bench.submits.retry(number, None)
        bench.submits.on_outcomes(2, [None])
        assert isinstance(failure(future), SessionExpiredError)
        assert isinstance(failure(other), SessionExpiredError)
        bench.submits.on_session(bench.submits.nonce, 8)
        assert bench.flush() == []

    run(main())


def test_number_of_remembered_unknown_outcomes_is_limited() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        numbers = unknown(bench, MAX_UNKNOWN + 1)
        with pytest.raises(SessionExpiredError, match=str(MAX_UNKNOWN)):
            bench.submits.retry(numbers[0], None)
        bench.submits.retry(numbers[1], None).cancel()

    run(main())


def test_unknown_outcome_is_dropped_beyond_max_session_bytes() -> None:
    """On every member the results of this session are kept as long as one is remembered."""

    async def main() -> None:
        bench = Bench(max_session_bytes=100 * KIB).serve(B)
        (old,) = unknown(bench)
        for number in range(old + 1, old + 120):
            bench.submit()
            bench.flush()
            bench.submits.on_outcomes(number, [bytes(KIB)])
        assert bench.sent[-1][2].acked_below > old
        with pytest.raises(SessionExpiredError, match="max_session_bytes"):
            bench.submits.retry(old, None)
        numbers = unknown(bench, 5)
        assert bench.submits._unknown.lowest == numbers[0]

    run(main())


def test_bytes_of_remembered_unknown_requests_are_limited() -> None:
    held = UnknownOutcomes(most_bytes=10 * KIB, most_results=KIB)
    for number in range(20):
        held.add(number, bytes(KIB), KIB)
    assert (len(held), held.lowest) == (10, 10)


def test_cancelled_submit_is_not_remembered_for_retry() -> None:
    async def main() -> None:
        bench = Bench().serve(B)
        for _ in range(3):
            bench.submit(timeout=0.5).cancel()
        bench.flush()
        bench.later(0.6)
        assert len(bench.submits) == 0
        bench.submit()
        assert bench.flush()[-1].acked_below == 4, "so nothing has to be remembered for it"

    run(main())


def test_cancelled_submit_is_still_sent() -> None:
    """K7."""

    async def main() -> None:
        bench = Bench().serve(B)
        bench.submit().cancel()
        kept = bench.submit()
        (group,) = bench.flush()
        assert (group.first, group.count) == (1, 2)
        bench.submits.on_outcomes(1, [b"1", b"2"])
        assert await kept == b"2"

    run(main())

"""In the runtime, a late event lowers nothing that may only rise, and a second one is no first."""

import pytest

from clusterconsensus.consensus.sessions import encode_mark
from clusterconsensus.consensus.types import NO_MEMBER, Entry, EntryKind
from clusterconsensus.errors import OutcomeUnknownError, SessionExpiredError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.runtime.histograms import Histogram
from clusterconsensus.runtime.requests.client_requests import ClientRequests
from clusterconsensus.runtime.requests.flow_control import SendWindow
from clusterconsensus.settings import Settings
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import (
    BALLOT,
    Bench,
    Member,
    changes,
    failure,
    group,
    request,
    run,
    session,
)


def test_version_in_force_survives_entries_with_a_lower_one_or_none():
    member = Member()
    member.applier.versions = range(1, 4)
    marks = [
        Entry.make(seq, BALLOT, EntryKind.CHANGES, 5.0, encode_mark(FEATURE_LEVEL, version))
        for seq, version in ((2, 3), (3, 2))
    ]
    member.feed(session(1), *marks, changes(4, group(1, 1, request("x"))))
    assert [each.version for each in member.recorder.contexts] == [3]


def test_request_that_was_executed_is_not_resent_after_a_repetition_of_an_earlier_one():
    async def main():
        bench = Bench().serve()
        futures = [bench.submit() for _ in range(2)]
        bench.flush()
        for below in (3, 2):
            bench.submits.on_executed(below)
        bench.submits.on_session_ended()
        assert [type(failure(each)) for each in futures] == [SessionExpiredError] * 2

    run(main())


@pytest.mark.parametrize("later", [0, 9])
def test_second_response_to_a_session_request_changes_nothing(later):
    async def main():
        submits = Bench().serve().submits
        before = submits.session, submits.nonce
        submits.on_session(submits.nonce, later)
        assert (submits.session, submits.nonce) == before

    run(main())


@pytest.mark.parametrize("timeouts", [(1, 2, 3), (3, 2, 1)])
def test_each_submit_times_out_at_its_own_deadline(timeouts):
    async def main():
        bench = Bench().serve()
        futures = {seconds: bench.submit(timeout=seconds) for seconds in timeouts}
        bench.flush()
        for passed in sorted(timeouts):
            bench.later(1.01)
            assert [each for each in sorted(timeouts) if futures[each].done()][-1:] == [passed]
        assert all(isinstance(failure(each), OutcomeUnknownError) for each in futures.values())

    run(main())


@pytest.mark.parametrize("timeouts", [(1, 2, 3), (3, 2, 1)])
def test_each_relayed_request_times_out_at_its_own_deadline(timeouts):
    async def main():
        host = FakeHost(Settings().validate())
        requests, began = ClientRequests(host, SendWindow(host), Histogram()), host.now
        host.follow(NO_MEMBER)
        requests.on_leader()
        futures = {seconds: requests.submit(7, seconds, b"x", 1, seconds) for seconds in timeouts}
        requests.flush()
        for passed in sorted(timeouts):
            requests.on_tick(began + passed)
            assert [each for each in sorted(timeouts) if futures[each].done()][-1:] == [passed]
        assert all(isinstance(failure(each), OutcomeUnknownError) for each in futures.values())

    run(main())

"""Requests that a member forwards for external clients (X6)."""

import asyncio
import gc
import time
from typing import Any

import pytest

from clusterconsensus.consensus.events import OpenSessionLocal
from clusterconsensus.consensus.messages import Group
from clusterconsensus.consensus.types import NO_MEMBER
from clusterconsensus.errors import NotAppliedError, OutcomeUnknownError, SessionExpiredError
from clusterconsensus.runtime.histograms import Histogram
from clusterconsensus.runtime.requests.client_requests import ClientRequests
from clusterconsensus.runtime.requests.flow_control import SendWindow
from clusterconsensus.settings import KIB, Settings
from clusterconsensus.verification.mutants.fake_host import FakeHost
from tests.runtime.helpers import failure, run

SMALL = Settings(max_change_bytes=4 * KIB, max_pending_bytes=4 * KIB).validate()


class Carrier:
    """``ClientRequests`` whose master the test plays. Made in a running loop."""

    def __init__(self, first_attempt: int = 1, settings: Settings = SMALL) -> None:
        self.host = FakeHost(settings)
        self.host.first_number = first_attempt
        self.latency = Histogram()
        self.requests = ClientRequests(self.host, SendWindow(self.host), self.latency)
        self.host.follow(NO_MEMBER)
        self.requests.on_leader()

    @property
    def sent(self) -> list[tuple[int, Group]]:
        return [(attempt, group) for _, attempt, group in self.host.groups]

    @property
    def opened(self) -> list[tuple[int, str, int]]:
        return [
            (asked.nonce, asked.client, asked.secret)
            for _, asked in self.host.asked
            if isinstance(asked, OpenSessionLocal)
        ]

    def submit(self, number: int, **options: Any) -> asyncio.Future[bytes]:
        future = self.requests.submit(7, number, b"x" * KIB, KIB, None, **options)
        self.requests.flush()
        return future


def test_completed_requests_do_not_count_toward_pending_limit() -> None:
    async def main() -> None:
        carrier = Carrier()
        for number in range(1, 10):
            future = carrier.submit(number)
            carrier.requests.on_applied(7, number, [b"\0"])
            assert await future == b"\0"

    run(main())


def test_pending_bytes_latency_and_failures_are_measured() -> None:
    async def main() -> None:
        carrier = Carrier()
        requests = carrier.requests
        answered, late = carrier.submit(1), carrier.submit(2)
        assert (len(requests), requests.pending_bytes) == (2, 2 * KIB)
        requests.on_applied(7, 1, [b"\0"])
        requests.close(NotAppliedError("closed"), "closed")
        assert await answered == b"\0"
        assert isinstance(failure(late), OutcomeUnknownError)
        assert (carrier.latency.read().count, requests.failed) == (1, 1)
        assert (len(requests), requests.pending_bytes) == (0, 0)

    run(main())


def test_reply_meant_for_previous_process_is_ignored() -> None:
    async def main() -> None:
        earlier, later = Carrier(1_000), Carrier(5)
        earlier.submit(1)
        future = later.submit(1)
        later.requests.on_reply(earlier.sent[0][0], [b"\0theirs"])
        assert not future.done()
        later.requests.on_reply(later.sent[0][0], [b"\0mine"])
        assert await future == b"\0mine"

    run(main())


def test_expired_session_means_not_applied_unless_snapshot_skipped_entries() -> None:
    async def main() -> None:
        carrier = Carrier()
        sent, skipped = carrier.submit(1), carrier.submit(2)
        carrier.requests.on_reply(carrier.sent[0][0], [None])
        assert not sent.done(), "a master's word for it is no proof"
        carrier.requests.on_applied(7, 1, [None])
        error = failure(sent)
        assert isinstance(error, SessionExpiredError)
        assert isinstance(error.refusal, NotAppliedError)
        carrier.requests.on_installed()
        carrier.requests.on_applied(7, 2, [None])
        error = failure(skipped)
        assert isinstance(error, SessionExpiredError)
        assert error.refusal is None, "a snapshot covers entries that this member never saw"

    run(main())


def test_client_acknowledgement_is_forwarded_within_window_bounds() -> None:
    async def main() -> None:
        carrier = Carrier()
        for number, reported in ((5, 0), (6, 4), (7, 99), (100, 4)):
            future = carrier.submit(number, acked_below=reported)
            carrier.requests.on_applied(7, number, [b"\0"])
            await future
        assert [group.acked_below for _, group in carrier.sent] == [0, 4, 7, 36]

    run(main())


def test_requests_are_not_resent_while_results_keep_arriving() -> None:
    async def main() -> None:
        carrier = Carrier()
        futures = [carrier.submit(number) for number in (1, 2, 3)]
        for number in (1, 2):
            carrier.host.now += 0.9
            carrier.requests.on_applied(7, number, [b"\0"])
            carrier.requests.flush()
        assert [group.first for _, group in carrier.sent] == [1, 2, 3]
        carrier.host.now += 0.9
        carrier.requests.flush()
        assert len(carrier.sent) == 3
        carrier.host.now = carrier.requests.deadline
        carrier.requests.flush()
        assert [group.first for _, group in carrier.sent] == [1, 2, 3, 3]
        carrier.requests.on_applied(7, 3, [b"\0"])
        await asyncio.gather(*futures)

    run(main())


def test_refused_request_is_resent_after_short_delay() -> None:
    async def main() -> None:
        carrier = Carrier()
        future = carrier.submit(1)
        carrier.requests.on_refused(carrier.sent[0][0])
        carrier.requests.flush()
        assert len(carrier.sent) == 1
        pause = carrier.requests.deadline - carrier.host.now
        assert 0 < pause < 0.1
        carrier.host.now = carrier.requests.deadline
        carrier.requests.flush()
        assert len(carrier.sent) == 2
        carrier.requests.on_applied(7, 1, [b"\0"])
        await future

    run(main())


@pytest.mark.slow
def test_iteration_cost_is_independent_of_pending_request_count() -> None:
    async def main() -> None:
        def seconds(waiting: int) -> float:
            """Return the CPU time of 500 iterations, each with a response and a new request."""
            carrier = Carrier(settings=Settings())
            relays = carrier.requests
            for number in range(waiting):
                relays.submit(number, 1, b"", 0, None)
            relays.flush()
            gc.disable()  # it would scan all pending requests
            begin = time.process_time()
            for number in range(500):
                relays.on_applied(number, 1, [b"\0"])
                relays.submit(waiting + number, 1, b"", 0, None)
                relays.flush()
                relays.on_tick(carrier.host.now)
                assert relays.deadline > carrier.host.now
            taken = time.process_time() - begin
            gc.enable()
            return taken

        few = min(seconds(800) for _ in range(3))
        many = min(seconds(32_000) for _ in range(3))
        assert many < 4 * few, f"{few * 2000:.0f} and {many * 2000:.0f} us a turn"

    run(main())


class GroupOfThree:
    """The caller of a group of the requests 5 to 7."""

    def __init__(self, carrier: Carrier, timeout: float = 60.0) -> None:
        self.found: dict[int, object] = {}
        carrier.requests.submit_group(7, 5, [b"a", b"b", b"c"], 3, timeout, 0, self)
        carrier.requests.flush()

    def on_outcomes(self, offset, outcomes):
        self.found |= dict(enumerate(outcomes, 5 + offset))
        return len(self.found) == 3

    def on_failure(self, error_of):
        self.found = {number: error_of(number) for number in (5, 6, 7)} | self.found


def test_group_is_pending_until_its_last_outcome_and_completes_a_repetition() -> None:
    async def main() -> None:
        carrier = Carrier()
        group = GroupOfThree(carrier)
        [(attempt, sent)] = carrier.sent
        assert (sent.session, sent.first, sent.count) == (7, 5, 3)
        repeated = carrier.submit(7)
        carrier.requests.on_reply(attempt, [b"5"])
        assert len(carrier.requests) == 4
        carrier.requests.on_applied(7, 6, [b"6", b"7"], offset=1)
        assert (group.found, await repeated) == ({5: b"5", 6: b"6", 7: b"7"}, b"7")
        assert (len(carrier.requests), carrier.requests.pending_bytes) == (0, 0)

    run(main())


@pytest.mark.parametrize("end", ["timeout", "close", "session", "executed"])
def test_each_request_of_a_failed_group_gets_the_error_for_its_number(end: str) -> None:
    async def main() -> None:
        carrier = Carrier()
        requests = carrier.requests
        group = GroupOfThree(carrier, timeout=1.0)
        requests.on_tick(carrier.host.clock())
        assert not group.found
        if end == "executed":
            requests.on_executed(7, 6, count=2, offset=1)
        if end == "timeout":
            requests.on_tick(carrier.host.clock() + 2)
        elif end == "close":
            requests.close(NotAppliedError("closed"), "closed")
        else:
            requests.on_applied(7, 5, [None] * 3)
        assert (len(group.found), len(requests)) == (3, 0)
        for number, error in group.found.items():
            assert isinstance(error, OutcomeUnknownError)
            assert f"request {number}" in str(error)
            assert (error.refusal is not None) == (end == "session")

    run(main())

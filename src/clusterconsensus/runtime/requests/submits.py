"""The pending changes of this member's application (X3).

Each change is stored in ``_pending`` under its request number. At the start of a driver iteration,
unsent changes are grouped and sent to the master. A change allocates only its table entry and the
caller's future.

A group is resent with the same numbers after a timeout, a change of master or a rejection, subject
to ``flow_control``. The numbers ensure that it is applied only once. When a call times out, its
outcome is *not applied* if every attempt was rejected, and *unknown* otherwise.
"""

import asyncio
import math
from collections import deque
from collections.abc import Collection, Sequence

import msgspec

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.messages import Group, Refusal
from clusterconsensus.consensus.sessions import Request, encode_requests
from clusterconsensus.consensus.types import ITSELF
from clusterconsensus.errors import (
    ConsensusError,
    NoMasterError,
    NotAppliedError,
    OutcomeUnknownError,
    OverloadedError,
    SessionExpiredError,
)
from clusterconsensus.runtime.histograms import Histogram
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import because
from clusterconsensus.runtime.requests.flow_control import (
    RetransmissionTimer,
    SendWindow,
    pause_seconds,
)
from clusterconsensus.runtime.requests.unknown_outcomes import MAX_UNKNOWN, UnknownOutcomes

MAX_REQUESTS_PER_GROUP = 4_096

MAX_SAMPLES = 1_024
"""Maximum number of in-flight requests sampled for latency, one per driver iteration."""

FIRST_NONCE_STEP = 10**9
NONCE_GROWTH = 16
MAX_NONCE_STEP = 10**17
"""A refused nonce rises by a second, then by up to three years. Each refusal costs a commit."""


class PendingSubmit(msgspec.Struct):
    """One request that waits for its outcome."""

    request: Request
    size: int
    future: asyncio.Future[bytes]
    deadline: float


class Attempt(msgspec.Struct):
    """One transmission of a group of requests."""

    first: int
    last: int
    sent_at: float
    size: int
    answered: int = 0
    """How many of its first requests have their outcomes. The master may answer in parts."""

    @property
    def next_number(self) -> int:
        """The first request that awaits its outcome."""
        return self.first + self.answered


class SubmitQueue:
    """The queue that sends a participant's changes, retries them and delivers their outcomes.

    Arguments:
        host: The running member.
        window: Limits the bytes in flight.
        is_signed: Whether a group needs room for the signatures and defaults of a ``Machine``.
    """

    def __init__(self, host: Host, window: SendWindow, *, is_signed: bool = False) -> None:
        """Prepare to send this member's own changes to the master, and resend unanswered ones."""
        settings = self._settings = host.settings
        self._max_group_bytes = settings.max_batch_bytes
        if is_signed:
            # A group with its signatures may be as large as the larger of these two limits. The
            # requests get at most half of that.
            signed_bytes = max(settings.max_batch_bytes, settings.max_change_bytes)
            self._max_group_bytes = min(self._max_group_bytes, signed_bytes // 2)
        clock = self._clock = host.clock
        self._host = host
        self._wake = host.wake
        self._window = window
        self._timer = RetransmissionTimer(settings.retry_seconds, clock)
        self._loop = asyncio.get_running_loop()
        self._pending: dict[int, PendingSubmit] = {}
        """The requests that await an outcome, by request number."""
        self.pending_bytes = 0
        self._unknown = UnknownOutcomes(settings.max_pending_bytes, settings.max_session_bytes)
        """The timed-out requests that ``retry`` can resend."""
        self._retried: set[int] = set()
        """The numbers of the pending requests that were passed to ``retry``."""
        self._maybe_executed: set[int] = set()
        """Requests that had been sent when this member installed a snapshot, which may include
        their effects. They must not be resent in a new session.
        """
        self._executed_below = 0
        """Requests with lower numbers may have been applied here while their outcomes are still
        on the way from the master. They must not be resent in a new session either.
        """
        self._queue: list[int] = []
        """The numbers of the requests that are to be sent."""
        self._attempts: dict[int, Attempt] = {}
        """All attempts that may still receive a response."""
        self._in_flight: dict[int, Attempt] = {}
        """The attempts in flight, oldest first, excluding those superseded by a resend."""
        self._attempt_by_first_request: dict[int, int] = {}
        """The latest attempt number for each group, by the ``next_number`` of that attempt."""
        self._next_number = 1
        self._lowest_number = 1
        """A lower bound on the pending request numbers, updated lazily."""
        self._next_attempt = host.first_number
        """The number of the next *attempt*: one transmission of a group of consecutive requests."""
        self._next_deadline = math.inf
        """No request times out before this."""
        self._resend_at = math.inf
        """When the pause after a refusal ends; infinite if there is no pause."""
        self._last_refusal = Refusal.NOT_APPENDED
        """The master's latest reason for a refusal, which explains a timeout."""
        self.session = 0
        """The number of this member's session, or 0 if none is open."""
        self.nonce = int(host.parts.environment.wall_seconds() * 1e9)
        """Identifies the request to open a session. It increases across restarts."""
        self._nonce_step = FIRST_NONCE_STEP
        """How much the nonce rises if the master refuses it."""
        self._session_requested_at = -math.inf
        """When a session was last requested; minus infinity if it may be requested at once."""
        self._session_used_at = -math.inf
        """When the session was opened or last used, which shows whether it may expire soon."""
        self._samples: deque[tuple[int, float]] = deque(maxlen=MAX_SAMPLES)
        """The requests whose latency is measured: ascending numbers, and when each was made."""
        self.run = object()
        """A token for this run of the member; request numbers are valid only within it."""
        self.failed = 0
        """The number of requests that failed without a result from the state machine."""
        self.latency_seconds = Histogram()
        """End-to-end submit latency including retries, sampled once per driver iteration."""

    def __len__(self) -> int:
        return len(self._pending)

    # -- the application's side

    def submit(self, request: Request, size: int, timeout: float | None) -> asyncio.Future[bytes]:
        """Queue a request and return the future of its outcome.

        Raises:
            OverloadedError: too many changes or bytes are pending.
        """
        settings = self._settings
        if len(self._pending) >= settings.max_pending_changes:
            raise OverloadedError(
                f"{len(self._pending)} changes are already pending (max_pending_changes)"
            )
        if self.pending_bytes + size > settings.max_pending_bytes:
            raise OverloadedError(
                f"{self.pending_bytes} bytes of changes are already pending, {size} more exceed "
                f"max_pending_bytes ({settings.max_pending_bytes})"
            )
        number = self._next_number
        # Members cache all results after the oldest open request, so that span is limited too.
        if number - self._lowest_number > 2 * settings.max_pending_changes:
            self._limit_unacknowledged(number)
        self._next_number = number + 1
        # Latency is sampled for one request per driver iteration.
        if not self._queue:
            self._samples.append((number, self._clock()))
        return self._enqueue(number, request, size, timeout)

    def _limit_unacknowledged(self, number: int) -> None:
        """Limit how many results the members must cache, before request ``number`` is accepted.

        They cache every result from the oldest request that is pending or may still be retried.

        Raises:
            OverloadedError: a pending request is too far behind ``number``.
        """
        limit = 2 * self._settings.max_pending_changes
        self._lowest_number = self._acked_below()  # refresh the cached lower bound
        if number - self._lowest_number <= limit:
            return
        if not self._unknown:
            raise OverloadedError(
                f"a change is still pending after {number - self._lowest_number} requests "
                "(max_pending_changes)"
            )
        # Make room by giving up the oldest timed-out request, which can then no longer be retried.
        self._unknown.pop(self._unknown.lowest)

    def retry(self, number: int, timeout: float | None) -> asyncio.Future[bytes]:
        """Resend a request whose outcome is unknown.

        Raises:
            SessionExpiredError: the request can no longer be retried.
        """
        request = self._unknown.pop(number)
        if request is None:
            raise SessionExpiredError(
                f"request {number} can no longer be retried: its session has expired, or later "
                f"requests exceeded a limit ({MAX_UNKNOWN} unknown outcomes, max_pending_bytes of "
                "them, or max_session_bytes of results)"
            )
        self._retried.add(number)
        size = len(request) if isinstance(request, bytes) else sum(map(len, request))
        return self._enqueue(number, request, size, timeout)

    def _enqueue(
        self, number: int, request: Request, size: int, timeout: float | None
    ) -> asyncio.Future[bytes]:
        """Register a request under ``number``, queue it, and return the future of its outcome."""
        future: asyncio.Future[bytes] = self._loop.create_future()
        if timeout is None:
            timeout = self._settings.submit_timeout_seconds
        try:
            deadline = self._clock() + timeout
        except TypeError:
            raise TypeError(
                f"the timeout must be a number of seconds, not {timeout!r:.80}"
            ) from None
        self._pending[number] = PendingSubmit(request, size, future, deadline)
        self.pending_bytes += size
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            self._wake()  # the driver must set its timer earlier
        elif not self._queue:
            self._wake()  # one wake-up is enough for this request and those queued after it
        self._queue.append(number)
        return future

    def _acked_below(self) -> int:
        """Return the lowest request number whose outcome this member may still need.

        That is the lowest one that is pending, or has timed out with an unknown outcome and may be
        retried. The members may discard their cached results below it.
        """
        lowest = self._next_number
        if self._pending:
            # Pending numbers ascend, except the retried ones, which are checked below.
            lowest = min(lowest, next(iter(self._pending)))
        if self._unknown:
            lowest = min(lowest, self._unknown.lowest)
        if self._retried:
            lowest = min(lowest, min(self._retried))
        return lowest

    # -- sending

    def on_leader(self) -> None:
        """Requeue the pending requests because the master changed or was lost."""
        self._session_requested_at = -math.inf
        self._resend_at = math.inf
        self._remove_from_flight(*self._in_flight)
        if self._host.leader is not None:
            self._queue = list(self._pending)  # the old master may have lost those in flight

    def flush(self) -> None:
        """Send queued requests to the master, if there is one, as far as the window allows.

        Each group holds consecutive request numbers, up to a limit in bytes and in requests.
        """
        if not self._queue or self._host.leader is None:
            return
        now = self._clock()
        is_paused = now < self._resend_at < math.inf  # the pause after a refusal; infinite if none
        if is_paused:
            return
        self._resend_at = math.inf
        if not self._ensure_session(now):
            return
        self._session_used_at = now
        queue = self._queue
        self._queue = []
        acked_below = self._acked_below()
        max_group_bytes = self._max_group_bytes
        requests: list[Request] = []
        first = 0
        group_bytes = 0
        pending = self._pending
        for index, number in enumerate(queue):
            submit = pending.get(number)
            if submit is None:
                continue  # it has completed or timed out meanwhile
            # Send the group so far if this request does not follow it directly, or does not fit.
            if requests and (
                number != first + len(requests)
                or group_bytes + submit.size > max_group_bytes
                or len(requests) >= MAX_REQUESTS_PER_GROUP
            ):
                self._send_group(acked_below, first, requests, group_bytes)
                requests = []
                group_bytes = 0
            if not requests:  # this request begins a new group
                if not self._window.is_open():  # too much is in flight, so the rest must wait
                    self._queue = queue[index:]
                    break
                first = number
            requests.append(submit.request)
            group_bytes += submit.size
        if requests:
            self._send_group(acked_below, first, requests, group_bytes)

    def _send_group(self, acked_below: int, first: int, requests: list[Request], size: int) -> None:
        """Send consecutive requests, numbered from ``first``, to the master as one new attempt."""
        leader = self._host.leader
        if leader is None:
            return
        body = encode_requests(requests)
        group = Group(self.session, acked_below, first, len(requests), body)
        attempt = self._next_attempt
        self._next_attempt += 1
        self._window.send(leader, attempt, group, size)
        # Read the clock after sending, so that the attempt never seems older than its message in
        # the transport's queue, which would cause a needless resend.
        sent = Attempt(first, first + len(requests) - 1, self._clock(), size)
        self._attempts[attempt] = self._in_flight[attempt] = sent
        self._attempt_by_first_request[first] = attempt

    def _remove_from_flight(self, *numbers: int) -> None:
        """Stop counting these attempts as in flight."""
        for number in numbers:
            attempt = self._in_flight.pop(number, None)
            if attempt is not None:
                self._window.on_ended(attempt.size)

    def _ensure_session(self, now: float) -> bool:
        """Return whether a session is open; if not, request one, at most once per retry interval.

        A session that has been idle for long is replaced first, unless a request depends on it.
        """
        expiry_seconds = self._settings.session_expiry_seconds
        idle_seconds = now - self._session_used_at
        is_needed = self._attempts or self._unknown or self._retried
        if self.session and idle_seconds > expiry_seconds / 2 and not is_needed:
            self.forget_session()  # it may expire before the next request arrives
        if self.session:
            return True
        leader = self._host.leader
        if leader is not None and now - self._session_requested_at >= self._settings.retry_seconds:
            self._session_requested_at = now
            if leader == ITSELF:
                self._host.enqueue_event(events.OpenSessionLocal(self.nonce))
            else:
                self._host.messenger.send(leader, messages.OpenSession(self.nonce))
        return False

    def forget_session(self) -> None:
        """Begin a new session with the next request."""
        self.session = 0
        self.nonce += 1
        self._session_requested_at = -math.inf

    def on_session(self, nonce: int, session: int) -> None:
        """Handle the master's response to the request for a session, which ``nonce`` identifies.

        Nonces come from the wall clock, and must increase across restarts. A ``session`` of 0 means
        that the master has refused this one as too low, so the request is repeated with another.
        """
        if nonce != self.nonce or self.session:
            return  # a late or repeated response
        if session:
            self.session = session
            self._session_used_at = self._clock()
        else:
            # An earlier run used a higher nonce, so the wall clock must have gone back.
            self.nonce += self._nonce_step
            self._nonce_step = min(NONCE_GROWTH * self._nonce_step, MAX_NONCE_STEP)
            self._session_requested_at = -math.inf
        self._wake()

    # -- outcomes

    def on_outcomes(self, first: int, outcomes: Sequence[bytes | None]) -> None:
        """Deliver the outcomes of consecutive requests from ``first`` on, ignoring duplicates.

        An outcome of None means that the session has expired.
        """
        end = first + len(outcomes)
        # If these outcomes cover the rest of an attempt, from ``first`` on, it is finished, and
        # frees its part of the send window.
        attempt_number = self._attempt_by_first_request.get(first, 0)  # 0 matches no attempt
        sent_attempt = self._attempts.get(attempt_number)
        if sent_attempt is not None and sent_attempt.last < end:
            del self._attempts[attempt_number], self._attempt_by_first_request[first]
            if self._in_flight.pop(attempt_number, None) is not None:
                self._window.on_answered(sent_attempt.size, self._clock() - sent_attempt.sent_at)
        elif sent_attempt is not None and outcomes:
            del self._attempt_by_first_request[first]
            sent_attempt.answered = end - sent_attempt.first
            self._attempt_by_first_request.setdefault(end, attempt_number)
        if self._unknown:
            # Timed-out requests can be retried only until the later results reach a size limit.
            self._unknown.on_results(sum(len(outcome) for outcome in outcomes if outcome))
        if self._retried:
            self._retried.difference_update(range(first, end))  # these retries are answered
        pending = self._pending
        samples = self._samples
        # Record the latency of the sampled requests among these. A sample is a pair of a request's
        # number and the time of its submission.
        while samples and samples[0][0] < end:
            number, submitted_at = samples.popleft()
            if number in pending:
                self.latency_seconds.add(self._clock() - submitted_at)
        # Complete the callers' futures.
        number = first
        for outcome in outcomes:
            submit = pending.pop(number, None)
            if submit is not None:
                self.pending_bytes -= submit.size
                future = submit.future
                if not future.done():
                    if outcome is None:
                        self.failed += 1
                        future.set_exception(_expired(number))
                    else:
                        future.set_result(outcome)
            number += 1
        if outcomes and outcomes[0] is None:  # an expiry affects all requests of a group alike
            self._expire_session()
        if not pending:
            self._reset()

    def _reset(self) -> None:
        """Reset the transmission state once no request is pending."""
        self._pending.clear()  # an emptied dict keeps its slots, which slows down iteration
        self._remove_from_flight(*self._in_flight)
        self._attempts.clear()
        self._attempt_by_first_request.clear()
        self._queue.clear()
        self._maybe_executed.clear()

    def on_executed(self, below: int) -> None:
        """Note that requests up to ``below`` were applied here. The master has their outcomes."""
        self._executed_below = max(self._executed_below, below)

    def on_session_ended(self) -> None:
        """Handle a locally applied entry that shows that this member's session has ended.

        Entries are applied in order, so the other pending requests were never executed, and are
        resent in a new session. Requests that were applied here, were passed to ``retry`` or may be
        covered by an installed snapshot fail with an unknown outcome instead.
        """
        unexecuted = {number for number in self._pending if number >= self._executed_below}
        self._expire_session(unexecuted - self._retried - self._maybe_executed)

    def on_installed(self) -> None:
        """Mark the sent requests as possibly executed in entries that a snapshot has replaced."""
        for attempt in self._attempts.values():
            self._maybe_executed.update(range(attempt.first, attempt.last + 1))

    def on_session_opened(self, message: messages.SessionOpened) -> None:
        """Handle a remote master's response to a session request."""
        self.on_session(message.nonce, message.session)

    def on_reply(
        self,
        attempt: int,
        refusal: Refusal,
        outcomes: Sequence[bytes | None] = (),
        offset: int = 0,
    ) -> None:
        """Deliver the outcomes in the master's response, or requeue an attempt that it refused.

        ``offset`` is the position of the first outcome within the attempt's group.
        """
        sent = self._attempts.get(attempt)
        if sent is None:
            return  # a late or repeated response
        if refusal is Refusal.NONE:
            group_size = sent.last - sent.first + 1
            if 0 <= offset <= group_size - len(outcomes):  # ignore outcomes beyond the group
                self.on_outcomes(sent.first + offset, outcomes)
            return
        # The master has appended nothing of this attempt. Forget it, send less at a time, and
        # resend its requests after a pause.
        del self._attempts[attempt]
        self._remove_from_flight(attempt)
        self._window.narrow()
        if self._attempt_by_first_request.get(sent.next_number) == attempt:
            del self._attempt_by_first_request[sent.next_number]
        self._last_refusal = refusal
        self._queue.extend(
            number for number in range(sent.first, sent.last + 1) if number in self._pending
        )
        self._resend_at = self._clock() + pause_seconds(sent.size)

    def _expire_session(self, unexecuted: Collection[int] = ()) -> None:
        """Drop the expired session, and fail the requests sent in it with an unknown outcome.

        A new session cannot detect duplicates from the old one. So only two kinds of request move
        to it: those that were never sent, and those that the caller knows to be ``unexecuted``.

        Clearing the other tables leaves no caller waiting. The requests in ``_unknown`` failed when
        they timed out, and now can no longer be retried. ``_maybe_executed`` only marks sent
        requests, which the first loop fails unless the master has refused them since.
        """
        for attempt in tuple(self._attempts.values()):
            for number in range(attempt.first, attempt.last + 1):
                if number not in unexecuted:
                    self._fail(number, _expired(number))
        for number in tuple(self._retried):
            self._fail(number, _expired(number))  # its attempt before the retry may have run
        self._remove_from_flight(*self._in_flight)
        self._attempts.clear()
        self._attempt_by_first_request.clear()
        self._unknown.clear()
        self._retried.clear()
        self._maybe_executed.clear()
        self.forget_session()
        # Queue only the remaining requests. Failed ones must not stay in the queue, because a new
        # request relies on an empty queue to wake the driver.
        self._queue = list(self._pending)
        if self._pending:
            self._wake()

    def _fail(self, number: int, error: ConsensusError) -> None:
        """Remove a pending request, and fail its caller with ``error``."""
        submit = self._pending.pop(number, None)
        self._retried.discard(number)
        if submit is not None:
            self.pending_bytes -= submit.size
            if not submit.future.done():
                self.failed += 1
                submit.future.set_exception(error)

    # -- time

    @property
    def deadline(self) -> float:
        """The time at which ``on_tick`` must run next."""
        if not self._pending:
            return math.inf
        soonest = min(self._next_deadline, self._resend_at)
        soonest = min(soonest, self._retransmit_at)
        if not self.session and self._host.leader is not None:
            soonest = min(soonest, self._session_requested_at + self._settings.retry_seconds)
        return soonest

    @property
    def _retransmit_at(self) -> float:
        """The time of the next retransmission."""
        for number, oldest in self._in_flight.items():
            return self._timer.expires(number, oldest.sent_at)
        return math.inf

    def on_tick(self, now: float) -> None:
        """Resend unanswered requests, and fail those that have timed out."""
        self._drop_finished_attempts()
        if now >= self._retransmit_at:
            self._requeue_unanswered(now)
        elif not (self._in_flight or self._queue):
            # With nothing in flight or queued, no response or retransmission would ever send the
            # pending requests, so queue them all again.
            self._queue = list(self._pending)
        if now >= self._next_deadline:
            self._fail_overdue(now)
            if not self._pending:
                self._reset()

    def _requeue_unanswered(self, now: float) -> None:
        """Requeue the overdue attempts' requests, and slow down as after a loss.

        An attempt that may still be in the transport's send queue is not lost, and is left alone.
        """
        leader = self._host.leader
        backlog_seconds = 0.0 if leader is None else self._host.messenger.backlog_seconds(leader)
        to_send = set(self._queue)
        for number, attempt in tuple(self._in_flight.items()):
            if now - attempt.sent_at >= max(self._settings.retry_seconds, backlog_seconds):
                self._remove_from_flight(number)
                to_send.update(range(attempt.first, attempt.last + 1))
        self._queue = [number for number in self._pending if number in to_send]
        self._window.narrow()
        self._timer.restart()

    def _drop_finished_attempts(self) -> None:
        """Drop the attempts that contain no pending request."""
        pending = self._pending
        for number, attempt in tuple(self._attempts.items()):
            if not any(request in pending for request in range(attempt.first, attempt.last + 1)):
                del self._attempts[number]
                self._remove_from_flight(number)
                if self._attempt_by_first_request.get(attempt.next_number) == number:
                    del self._attempt_by_first_request[attempt.next_number]

    def _fail_overdue(self, now: float) -> None:
        """Fail the requests that have timed out, and find the next deadline."""
        self._next_deadline = math.inf
        for number, submit in tuple(self._pending.items()):
            if submit.deadline > now:
                self._next_deadline = min(self._next_deadline, submit.deadline)
                continue
            self._fail_timed_out(number, submit)

    def _fail_timed_out(self, number: int, submit: PendingSubmit) -> None:
        """Fail a timed-out request: as unknown if it may have been applied, else as not applied."""
        retried = number in self._retried  # an earlier attempt may have been applied
        if retried or any(sent.first <= number <= sent.last for sent in self._attempts.values()):
            # Keep the request if the caller will hold an error that it can pass to ``retry``. That
            # is the error from before this retry, or the one below unless the call was cancelled.
            if retried or not submit.future.done():
                self._unknown.add(number, submit.request, submit.size)
            error = OutcomeUnknownError(
                f"request {number} timed out; it may have been applied, or may yet be",
                number,
            )
            error.asked = self.run  # lets ``retry`` refuse an error from another run of a member
            self._fail(number, error)
        elif self._host.leader is None:
            message = because(
                f"request {number} timed out with no master", self._host.why_no_master()
            )
            self._fail(number, NoMasterError(message))
        elif self._last_refusal is Refusal.OVERLOADED:
            self._fail(
                number,
                OverloadedError(
                    f"the master refused request {number}: max_staged_bytes is reached"
                ),
            )
        else:
            self._fail(number, NoMasterError(f"request {number} timed out: no master accepted it"))

    def close(self, error: NotAppliedError, reason: str) -> None:
        """Fail all pending requests: as unknown if possibly applied, else with ``error``."""
        sent = {
            number
            for attempt in self._attempts.values()
            for number in range(attempt.first, attempt.last + 1)
        }
        for number in tuple(self._pending):
            if number in sent or number in self._retried:
                self._fail(number, OutcomeUnknownError(f"request {number}: {reason}"))
            else:
                self._fail(number, error)
        self._reset()


def _expired(number: int) -> SessionExpiredError:
    return SessionExpiredError(f"the session of request {number} has expired", number)

"""The changes that this member's application waits for (X1 to X5).

Each waits in ``_pending`` under its request number. At the beginning of a turn everything that is
not on its way becomes one group and leaves for whoever leads. Nothing is made per change but the
entry in that table and the future that the caller awaits.

A group that was sent and not answered is sent again, under the same numbers: when answers stay
away, when another master appears, or when the old one refused it. What is too much at once waits
(``flow_control`` has both). Because the numbers stay, it is applied once however often it arrives.
When the caller's time is up, the error says what is known: *not applied* if every sending was
refused, *unknown* otherwise.
"""

from __future__ import annotations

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
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.logger import because
from clusterconsensus.runtime.monitors.histograms import Histogram
from clusterconsensus.runtime.requests.flow_control import (
    RetransmissionTimer,
    SendWindow,
    pause_seconds,
)
from clusterconsensus.runtime.requests.unknown_outcomes import MAX_UNKNOWN, UnknownOutcomes

MAX_REQUESTS_PER_GROUP = 4_096

MAX_SAMPLES = 1_024
"""Requests on their way whose latency is measured: the first of each turn."""


class PendingSubmit(msgspec.Struct):
    """One request that waits for its outcome."""

    request: Request
    size: int
    future: asyncio.Future[bytes]
    deadline: float


class Attempt(msgspec.Struct):
    """One sending of one group."""

    first: int
    last: int
    sent_at: float
    size: int


class SubmitQueue:
    """Requests, their sending and their outcomes, for one running participant.

    Arguments:
        host: The running member.
        window: Bounds what is on its way.
    """

    def __init__(self, host: Host, window: SendWindow) -> None:
        settings = self._settings = host.settings
        clock = self._clock = host.clock
        self._host = host
        self._wake = host.wake
        self._window = window
        self._timer = RetransmissionTimer(settings.retry_seconds, clock)
        self._loop = asyncio.get_running_loop()
        self._pending: dict[int, PendingSubmit] = {}
        self.pending_bytes = 0
        self._unknown = UnknownOutcomes(settings.max_pending_bytes, settings.max_session_bytes)
        self._asked_again: set[int] = set()
        self._skipped: set[int] = set()
        """Requests that may have been executed in an entry that this member never applied."""
        self._queue: list[int] = []
        self._attempts: dict[int, Attempt] = {}
        """All that an answer may still come to."""
        self._under_way: dict[int, Attempt] = {}
        """Those that one is waited for, the oldest first: what was sent again is not."""
        self._attempt_of: dict[int, int] = {}
        self._next_number = 1
        self._lowest = 1
        """Nothing below this number waits; looked up only when it matters."""
        self._next_attempt = host.first_number
        self._next_deadline = math.inf
        self._resend_at = math.inf
        self._last_refusal = Refusal.NOT_APPENDED
        self.session = 0
        self.nonce = int(host.parts.environment.wall_seconds() * 1e9)
        """Grows from one start of this member to the next."""
        self._nonce_step = 1
        self._session_asked_at = -math.inf
        self._session_used_at = -math.inf
        self._samples: deque[tuple[int, float]] = deque(maxlen=MAX_SAMPLES)
        """Ascending numbers of requests, and when each was made."""
        self.run = object()
        """Stands for this run of the member, whose numbers mean nothing to others."""
        self.failed = 0
        """Requests whose caller was told an error, because nobody knew an outcome."""
        self.latency_seconds = Histogram()
        """From a call to its outcome, whatever lay between; of each turn one call is measured."""

    def __len__(self) -> int:
        return len(self._pending)

    # -- the application's side

    def submit(self, request: Request, size: int, timeout: float | None) -> asyncio.Future[bytes]:
        """Take a request and return the future of its outcome.

        Raises:
            OverloadedError: too much waits already.
        """
        settings = self._settings
        if len(self._pending) >= settings.max_pending_changes:
            raise OverloadedError(
                f"{len(self._pending)} changes wait already (max_pending_changes)"
            )
        if self.pending_bytes + size > settings.max_pending_bytes:
            raise OverloadedError(
                f"{self.pending_bytes} bytes of changes wait already, {size} more exceed "
                f"max_pending_bytes ({settings.max_pending_bytes})"
            )
        number = self._next_number
        if number - self._lowest > 2 * settings.max_pending_changes:
            self._make_room(number)
        self._next_number = number + 1
        if not self._queue:
            self._samples.append((number, self._clock()))
        return self._wait_for(number, request, size, timeout)

    def _make_room(self, number: int) -> None:
        """One old request may hold back the acknowledgement of all later ones: forget it if nobody
        waits for it, or take no more."""
        limit = 2 * self._settings.max_pending_changes
        self._lowest = self._acked_below()
        if number - self._lowest <= limit:
            return
        if not self._unknown:
            raise OverloadedError(
                f"a change waits since {number - self._lowest} requests (max_pending_changes)"
            )
        self._unknown.pop(self._unknown.lowest)

    def retry(self, number: int, timeout: float | None) -> asyncio.Future[bytes]:
        """Ask again for a request whose outcome was unknown.

        Raises:
            SessionExpiredError: it can no longer be asked for.
        """
        request = self._unknown.pop(number)
        if request is None:
            raise SessionExpiredError(
                f"request {number} is not among those of unknown outcome: its session has "
                f"expired, or too much came after it ({MAX_UNKNOWN} others became unknown, "
                "max_pending_bytes of them, or max_session_bytes of results)"
            )
        self._asked_again.add(number)
        size = len(request) if isinstance(request, bytes) else sum(map(len, request))
        return self._wait_for(number, request, size, timeout)

    def _wait_for(
        self, number: int, request: Request, size: int, timeout: float | None
    ) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = self._loop.create_future()
        if timeout is None:
            timeout = self._settings.submit_timeout_seconds
        try:
            deadline = self._clock() + timeout
        except TypeError:
            raise TypeError(f"the timeout is a number of seconds, not {timeout!r:.80}") from None
        self._pending[number] = PendingSubmit(request, size, future, deadline)
        self.pending_bytes += size
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            self._wake()
        elif not self._queue:
            self._wake()  # otherwise whoever came first in this turn has asked for the next one
        self._queue.append(number)
        return future

    def _acked_below(self) -> int:
        lowest = self._next_number
        if self._pending:
            lowest = min(lowest, next(iter(self._pending)))
        if self._unknown:
            lowest = min(lowest, self._unknown.lowest)
        if self._asked_again:
            lowest = min(lowest, min(self._asked_again))
        return lowest

    # -- sending

    def on_leader(self) -> None:
        """Somebody else leads, or nobody."""
        self._session_asked_at = -math.inf
        self._resend_at = math.inf
        self._give_up(*self._under_way)
        if self._host.leader is not None:
            self._queue = list(self._pending)  # whatever is under way may be lost with the old one

    def flush(self) -> None:
        """Send what waits to be sent, as far as the window takes it, if somebody leads."""
        if not self._queue or self._host.leader is None:
            return
        now = self._clock()
        if now < self._resend_at < math.inf:
            return
        self._resend_at = math.inf
        if not self._have_session(now):
            return
        self._session_used_at = now
        queue, self._queue = self._queue, []
        acked_below = self._acked_below()
        limit = self._settings.max_batch_bytes
        requests: list[Request] = []
        first = size = 0
        pending = self._pending
        for place, number in enumerate(queue):
            waiting = pending.get(number)
            if waiting is None:
                continue
            if requests and (
                number != first + len(requests)
                or size + waiting.size > limit
                or len(requests) >= MAX_REQUESTS_PER_GROUP
            ):
                self._send_group(acked_below, first, requests, size)
                requests, size = [], 0
            if not requests:
                if not self._window.is_open():
                    self._queue = queue[place:]
                    break
                first = number
            requests.append(waiting.request)
            size += waiting.size
        if requests:
            self._send_group(acked_below, first, requests, size)

    def _send_group(self, acked_below: int, first: int, requests: list[Request], size: int) -> None:
        leader = self._host.leader
        if leader is None:
            return
        body = encode_requests(requests)
        group = Group(self.session, acked_below, first, len(requests), body)
        attempt = self._next_attempt
        self._next_attempt += 1
        self._window.send(leader, attempt, group, size)
        # The clock is read behind it, to be compared with how long the queue has been waiting.
        sent = Attempt(first, first + len(requests) - 1, self._clock(), size)
        self._attempts[attempt] = self._under_way[attempt] = sent
        self._attempt_of[first] = attempt

    def _give_up(self, *numbers: int) -> None:
        """Wait no more for answers to these attempts."""
        for number in numbers:
            attempt = self._under_way.pop(number, None)
            if attempt is not None:
                self._window.on_ended(attempt.size)

    def _have_session(self, now: float) -> bool:
        """Whether there is a session; asks for one otherwise (X1)."""
        expiry = self._settings.session_expiry_seconds
        idle = now - self._session_used_at
        needed = self._attempts or self._unknown or self._asked_again
        if self.session and idle > expiry / 2 and not needed:
            self.forget_session()  # it may have expired; nothing depends on it
        if self.session:
            return True
        leader = self._host.leader
        if leader is not None and now - self._session_asked_at >= self._settings.retry_seconds:
            self._session_asked_at = now
            if leader == ITSELF:
                self._host.enter(events.OpenSessionLocal(self.nonce))
            else:
                self._host.messenger.send(leader, messages.OpenSession(self.nonce))
        return False

    def forget_session(self) -> None:
        """Begin a new session with the next request."""
        self.session = 0
        self.nonce += 1
        self._session_asked_at = -math.inf

    def on_session(self, nonce: int, session: int) -> None:
        """A session was opened for this member, or refused (0)."""
        if nonce != self.nonce or self.session:
            return
        if session:
            self.session = session
            self._session_used_at = self._clock()
        else:
            # A later start of this member seems to have had a session: its clock went back.
            self.nonce += self._nonce_step
            self._nonce_step *= 2
            self._session_asked_at = -math.inf
        self._wake()

    # -- outcomes

    def on_outcomes(self, first: int, outcomes: Sequence[bytes | None]) -> None:
        """Outcomes of consecutive requests of this session have arrived, for the first time or
        again."""
        attempt = self._attempt_of.get(first, 0)
        sent = self._attempts.get(attempt)
        if sent is not None and sent.last < first + len(outcomes):
            del self._attempts[attempt], self._attempt_of[first]
            if self._under_way.pop(attempt, None) is not None:
                self._window.on_answered(sent.size, self._clock() - sent.sent_at)
        if self._unknown:
            self._unknown.on_results(sum(len(outcome) for outcome in outcomes if outcome))
        if self._asked_again:
            self._asked_again.difference_update(range(first, first + len(outcomes)))
        pending = self._pending
        samples = self._samples
        while samples and samples[0][0] < first + len(outcomes):
            number, since = samples.popleft()
            if number in pending:
                self.latency_seconds.add(self._clock() - since)
        number = first
        for outcome in outcomes:
            waiting = pending.pop(number, None)
            if waiting is not None:
                self.pending_bytes -= waiting.size
                future = waiting.future
                if not future.done():
                    if outcome is None:
                        self.failed += 1
                        future.set_exception(_expired(number))
                    else:
                        future.set_result(outcome)
            number += 1
        if outcomes and outcomes[0] is None:
            self._expire()
        if not pending:
            self._rest()

    def _rest(self) -> None:
        """Nobody waits: forget how it was sent."""
        self._pending.clear()  # an emptied dict keeps its room, and is searched from the beginning
        self._give_up(*self._under_way)
        self._attempts.clear()
        self._attempt_of.clear()
        self._queue.clear()
        self._skipped.clear()

    def on_session_ended(self) -> None:
        """This member has applied an entry with requests of this session, and there was no such
        session any more. It applies all entries in order, so whatever still waits was not executed
        in an earlier one, and never will be: it goes again, in another session (X2). That is not
        certain of what was asked for before, or where a snapshot took the place of entries."""
        self._expire(self._pending.keys() - self._asked_again - self._skipped)

    def on_installed(self) -> None:
        """A snapshot has taken the place of entries that were never applied here."""
        for attempt in self._attempts.values():
            self._skipped.update(range(attempt.first, attempt.last + 1))

    def on_session_opened(self, message: messages.SessionOpened) -> None:
        """The master has opened a session for this member, or refused to (0)."""
        self.on_session(message.nonce, message.session)

    def on_reply(
        self,
        attempt: int,
        refusal: Refusal,
        outcomes: Sequence[bytes | None] = (),
        offset: int = 0,
    ) -> None:
        """The master has answered an attempt, or a part of it from request ``offset`` on."""
        sent = self._attempts.get(attempt)
        if sent is None:
            return
        if refusal is Refusal.NONE:
            if 0 <= offset <= sent.last - sent.first + 1 - len(outcomes):
                self.on_outcomes(sent.first + offset, outcomes)
            return
        del self._attempts[attempt]  # nothing of it was appended
        self._give_up(attempt)
        self._window.narrow()
        if self._attempt_of.get(sent.first) == attempt:
            del self._attempt_of[sent.first]
        self._last_refusal = refusal
        self._queue.extend(
            number for number in range(sent.first, sent.last + 1) if number in self._pending
        )
        self._resend_at = self._clock() + pause_seconds(sent.size)

    def _expire(self, unharmed: Collection[int] = ()) -> None:
        """The session is gone: whatever was sent in it has an unknown outcome (X2), but for what is
        known to be unharmed."""
        for attempt in tuple(self._attempts.values()):
            for number in range(attempt.first, attempt.last + 1):
                if number not in unharmed:
                    self._settle(number, _expired(number))
        for number in tuple(self._asked_again):
            self._settle(number, _expired(number))  # it was sent once; never in another session
        self._give_up(*self._under_way)
        self._attempts.clear()
        self._attempt_of.clear()
        self._unknown.clear()
        self._asked_again.clear()
        self._skipped.clear()
        self.forget_session()
        if self._pending:
            self._queue = list(self._pending)
            self._wake()

    def _settle(self, number: int, error: ConsensusError) -> None:
        waiting = self._pending.pop(number, None)
        self._asked_again.discard(number)
        if waiting is not None:
            self.pending_bytes -= waiting.size
            if not waiting.future.done():
                self.failed += 1
                waiting.future.set_exception(error)

    # -- time

    @property
    def deadline(self) -> float:
        """When ``on_tick`` has something to do."""
        if not self._pending:
            return math.inf
        soonest = min(self._next_deadline, self._resend_at)
        soonest = min(soonest, self._sent_again_at)
        if not self.session and self._host.leader is not None:
            soonest = min(soonest, self._session_asked_at + self._settings.retry_seconds)
        return soonest

    @property
    def _sent_again_at(self) -> float:
        """When what was sent and not answered is sent again."""
        for number, oldest in self._under_way.items():
            return self._timer.expires(number, oldest.sent_at)
        return math.inf

    def on_tick(self, now: float) -> None:
        """Send again what was not answered; end what has waited too long."""
        self._forget_attempts()
        if now >= self._sent_again_at:
            self._send_again(now)
        elif not (self._under_way or self._queue):
            self._queue = list(self._pending)
        if now >= self._next_deadline:
            self._end_overdue(now)
            if not self._pending:
                self._rest()

    def _send_again(self, now: float) -> None:
        """Put what was sent long ago, and has left, back into the queue."""
        leader = self._host.leader
        waits = 0.0 if leader is None else self._host.messenger.backlog_seconds(leader)
        again = set(self._queue)
        for number, attempt in tuple(self._under_way.items()):
            if now - attempt.sent_at >= max(self._settings.retry_seconds, waits):
                self._give_up(number)
                again.update(range(attempt.first, attempt.last + 1))
        self._queue = [number for number in self._pending if number in again]
        self._window.narrow()
        self._timer.restart()

    def _forget_attempts(self) -> None:
        """Drop attempts of which nothing waits any more."""
        pending = self._pending
        for number, attempt in tuple(self._attempts.items()):
            if not any(request in pending for request in range(attempt.first, attempt.last + 1)):
                del self._attempts[number]
                self._give_up(number)
                if self._attempt_of.get(attempt.first) == number:
                    del self._attempt_of[attempt.first]

    def _end_overdue(self, now: float) -> None:
        self._next_deadline = math.inf
        for number, waiting in tuple(self._pending.items()):
            if waiting.deadline > now:
                self._next_deadline = min(self._next_deadline, waiting.deadline)
                continue
            self._end(number, waiting)

    def _end(self, number: int, waiting: PendingSubmit) -> None:
        again = number in self._asked_again  # an earlier sending may have come through
        if again or any(sent.first <= number <= sent.last for sent in self._attempts.values()):
            if again or not waiting.future.done():  # nobody can ask for what was cancelled
                self._unknown.add(number, waiting.request, waiting.size)
            error = OutcomeUnknownError(
                f"no outcome of request {number} in time; it may have been applied, or may yet be",
                number,
            )
            error.asked = self.run
            self._settle(number, error)
        elif self._host.leader is None:
            told = because(f"no master in time for request {number}", self._host.why_no_master())
            self._settle(number, NoMasterError(told))
        elif self._last_refusal is Refusal.OVERLOADED:
            self._settle(
                number,
                OverloadedError(
                    f"the master refused request {number}: max_staged_bytes is reached"
                ),
            )
        else:
            self._settle(number, NoMasterError(f"no master took request {number} in time"))

    def close(self, error: NotAppliedError, reason: str) -> None:
        """End everything: what never left was not applied, the rest is unknown."""
        sent = {
            number
            for attempt in self._attempts.values()
            for number in range(attempt.first, attempt.last + 1)
        }
        for number in tuple(self._pending):
            if number in sent or number in self._asked_again:
                self._settle(number, OutcomeUnknownError(f"request {number}: {reason}"))
            else:
                self._settle(number, error)
        self._rest()


def _expired(number: int) -> SessionExpiredError:
    return SessionExpiredError(f"the session of request {number} has expired", number)

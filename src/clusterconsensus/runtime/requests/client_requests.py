"""Requests of clients that are no members, in sessions of their own (X6).

Such a client may lose the answer, or the member that it asked, and repeat its request anywhere: the
session table finds the repetition, as it does for members. This member only carries: it sends the
request to whoever leads, again when no answers come and to every new master, until the entry that
holds it is applied. Whether the client still listens then makes no difference.

A request that was sent once is never called *not applied*, whatever was answered to single
sendings: the client has a better way to find out than this member's memory, which is to repeat it.
So a master need not remember which sendings it refused; they have negative numbers, which tells
them from a member's own.

That the session is gone is believed of what this member applies itself, in order: had an earlier
sending been executed, it would have seen that first. Only where a snapshot took the place of
entries, it cannot know.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import islice, takewhile

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.messages import Group
from clusterconsensus.consensus.sessions import (
    Request,
    client_owner,
    encode_requests,
)
from clusterconsensus.consensus.types import ITSELF, Incarnation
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
from clusterconsensus.runtime.outcomes import STALE
from clusterconsensus.runtime.requests.flow_control import (
    RetransmissionTimer,
    SendWindow,
    pause_seconds,
)

CLIENT_WINDOW = 64
"""How many numbers behind the newest one a client may still repeat, and so have under way."""

NONCE_STEP = 1_000_000_000
"""By how much a refused nonce grows at least: a second."""


class _Waiting:
    """One request, or the opening of one session, and who waits for it here."""

    __slots__ = (
        "deadline",
        "futures",
        "made_at",
        "number",
        "send",
        "since",
        "size",
        "was_sent",
        "was_skipped",
    )

    def __init__(self, send: Callable[[Incarnation, int], None], number: int, size: int) -> None:
        self.send = send
        """Sends it to a member under a number."""
        self.number = number
        self.size = size
        self.futures: list[asyncio.Future[bytes]] = []
        self.made_at = self.deadline = self.since = -math.inf
        """``since`` is when it was sent; if it was refused, when it goes again."""
        self.was_sent = False
        self.was_skipped = False
        """Whether it may have been executed in an entry that this member never applied."""


class ClientRequests:
    """What one running participant carries for clients.

    Arguments:
        host: The running member.
        window: Bounds what is on its way.
        latency_seconds: Is given the time from each request to its outcome.
    """

    def __init__(self, host: Host, window: SendWindow, latency_seconds: Histogram) -> None:
        settings = self._settings = host.settings
        clock = self._clock = host.clock
        self._host = host
        self._wake = host.wake
        self._window = window
        self._wall = host.parts.environment.wall_seconds
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[tuple[int, int] | str, _Waiting] = {}
        """By session and number, or by the owner of the session that is to be opened."""
        self._keys: dict[int, tuple[int, int]] = {}
        """Of the requests, by the number that each was sent under."""
        self.pending_bytes = 0
        self.failed = 0
        """Requests whose client was told an error, because nobody knew an outcome."""
        self._latency_seconds = latency_seconds
        # Where each of them stands, so that a turn looks only at those that it has to do with. A
        # plain dict takes the longer to find its first item the more were taken out before it.
        self._unsent: OrderedDict[tuple[int, int] | str, _Waiting] = OrderedDict()
        """To be sent in the next turn."""
        self._sent: OrderedDict[tuple[int, int] | str, _Waiting] = OrderedDict()
        """Not answered yet, the one first that was sent first."""
        self._refused: OrderedDict[tuple[int, int] | str, _Waiting] = OrderedDict()
        """To be sent again after a pause, the one first that was refused first."""
        self._timer = RetransmissionTimer(settings.retry_seconds, clock)
        self._next_deadline = math.inf
        """Nobody's time is up before."""
        self._next_number = -host.first_number
        """Downwards: negative numbers tell these from a member's own (X4)."""

    def __len__(self) -> int:
        return len(self._waiting)

    def is_opening(self, client: str) -> bool:
        """Return whether a session is being opened under this name."""
        return client_owner(client) in self._waiting

    def is_pending(self, session: int, number: int) -> bool:
        """Return whether a request is waiting for its outcome here."""
        return (session, number) in self._waiting

    def open(self, client: str, timeout: float | None, secret: int = 0) -> asyncio.Future[bytes]:
        """Open a session for a client, in place of its earlier one. The future gets the session's
        number in the table, as text.

        Arguments:
            secret: What the client's own number is made of, if the master keeps such.

        Raises:
            OverloadedError: too much waits already.
        """
        assert not self.is_opening(client), "two clients would share a session"

        def send(to: Incarnation, nonce: int) -> None:
            if to == ITSELF:
                self._host.enter(events.OpenSessionLocal(nonce, client, secret))
            else:
                question = messages.OpenClientSession(client, nonce, secret)
                self._host.messenger.send(to, question)

        return self._wait(client_owner(client), send, int(self._wall() * 1e9), 0, timeout)

    def submit(
        self,
        session: int,
        number: int,
        request: Request,
        size: int,
        timeout: float | None,
        acked_below: int = 0,
    ) -> asyncio.Future[bytes]:
        """Carry a request, and return the future of its outcome.

        Arguments:
            session: Its number in the table.
            acked_below: The client has the outcomes of all requests below this one.

        Raises:
            OverloadedError: too much waits already.
        """
        acked_below = min(number, max(acked_below, number - CLIENT_WINDOW, 0))
        group = Group(session, acked_below, number, 1, encode_requests([request]))

        def send(to: Incarnation, attempt: int) -> None:
            self._window.send(to, attempt, group, size)

        key = (session, number)
        future = self._wait(key, send, self._next_number, size, timeout)
        self._next_number -= 1
        self._keys[self._waiting[key].number] = key
        return future

    def _wait(
        self,
        key: tuple[int, int] | str,
        send: Callable[[Incarnation, int], None],
        number: int,
        size: int,
        timeout: float | None,
    ) -> asyncio.Future[bytes]:
        settings = self._settings
        waiting = self._waiting.get(key)
        if waiting is None:
            if len(self._waiting) >= settings.max_pending_changes:
                raise OverloadedError(
                    f"{len(self._waiting)} requests of clients wait already (max_pending_changes)"
                )
            if self.pending_bytes + size > settings.max_pending_bytes:
                raise OverloadedError(
                    f"{self.pending_bytes} bytes of clients' changes wait already, {size} more "
                    f"exceed max_pending_bytes ({settings.max_pending_bytes})"
                )
            waiting = self._waiting[key] = self._unsent[key] = _Waiting(send, number, size)
            waiting.made_at = self._clock()
            self.pending_bytes += size
        future: asyncio.Future[bytes] = self._loop.create_future()
        waiting.futures.append(future)
        seconds = settings.submit_timeout_seconds if timeout is None else timeout
        waiting.deadline = max(waiting.deadline, self._clock() + seconds)
        self._next_deadline = min(self._next_deadline, waiting.deadline)
        self._wake()
        return future

    # -- sending

    def on_leader(self) -> None:
        """Somebody else leads, or nobody: the next one is sent everything."""
        self._window.on_ended(sum(waiting.size for waiting in self._sent.values()))
        self._unsent = OrderedDict(self._waiting)
        self._sent.clear()
        self._refused.clear()

    def flush(self) -> None:
        """Send what was not sent lately, as far as the window takes it, if somebody leads."""
        leader = self._host.leader
        if leader is None or not self._waiting:
            return
        now = self._clock()
        due = _due(self._refused, now)
        if now >= self._sent_again_at:
            due = self._take_unanswered(leader, now) + due
        if due:
            self._unsent = OrderedDict([*due, *self._unsent.items()])
        leaving = []
        for key, waiting in self._unsent.items():
            if not self._window.is_open():
                break
            leaving.append(key)
            waiting.send(leader, waiting.number)
            waiting.was_sent = True
            # Read behind it, to be compared with how long the queue has been waiting.
            waiting.since = self._clock()
            self._sent[key] = waiting
        for key in leaving:
            del self._unsent[key]

    def _take_unanswered(
        self, leader: Incarnation, now: float
    ) -> list[tuple[tuple[int, int] | str, _Waiting]]:
        """Take out what was sent and not answered for long, to send it again."""
        waits = self._host.messenger.backlog_seconds(leader)
        lost = _due(self._sent, now - max(self._settings.retry_seconds, waits))
        self._window.on_ended(sum(waiting.size for _, waiting in lost))
        self._window.narrow()
        self._timer.restart()
        return lost

    @property
    def _sent_again_at(self) -> float:
        """When what was sent and not answered is sent again."""
        for waiting in islice(self._sent.values(), 1):
            return self._timer.expires(waiting.number, waiting.since)
        return math.inf

    def on_refused(self, number: int) -> None:
        """Whoever was asked did not take it: ask again soon."""
        key = self._keys.get(number, "")
        waiting = self._sent.pop(key, None)
        if waiting is not None:
            self._window.on_ended(waiting.size)
            self._window.narrow()
            waiting.since = self._clock() + pause_seconds(waiting.size)
            self._refused[key] = waiting

    # -- outcomes

    def on_reply(self, number: int, outcomes: Sequence[bytes | None]) -> None:
        """The master has answered a request. That there is no such session this member finds out
        by itself."""
        key = self._keys.get(number)
        if key is not None and outcomes and outcomes[0] is not None:
            self.on_outcome(*key, outcomes[0])

    def on_outcome(self, session: int, number: int, outcome: bytes | None) -> None:
        """A request was applied, here or by the master; None: its session is not known."""
        if outcome is None:
            waiting = self._waiting.get((session, number))
            text = f"the session of request {number} is not known any more: it has ended"
            refusal = None if waiting is None or waiting.was_skipped else NotAppliedError(text)
            self._end((session, number), SessionExpiredError(text, refusal=refusal))
        elif outcome == STALE:
            text = (
                f"the session has gone on by more than {CLIENT_WINDOW} requests, or its client has "
                f"told that it has the outcome of request {number}, which is not known any more"
            )
            self._end((session, number), SessionExpiredError(text))
        else:
            self._end((session, number), outcome)

    def on_installed(self) -> None:
        """A snapshot has taken the place of entries that were never applied here."""
        for waiting in self._waiting.values():
            waiting.was_skipped = waiting.was_skipped or waiting.was_sent

    def on_session(self, owner: str, nonce: int, session: int) -> None:
        """A session was opened, or (0) refused: a later nonce is known, so the clock of whoever
        made that one is ahead."""
        waiting = self._waiting.get(owner)
        if waiting is None or waiting.number != nonce:
            return
        if session:
            self._end(owner, str(session).encode())
        else:
            waiting.number += max(NONCE_STEP, waiting.number - int(self._wall() * 1e9))
            self._sent.pop(owner, None)
            self._unsent[owner] = waiting
            self._wake()

    def _end(self, key: tuple[int, int] | str, result: bytes | ConsensusError) -> None:
        waiting = self._waiting.pop(key, None)
        if waiting is None:
            return
        if self._sent.pop(key, None) is not None:
            self._window.on_answered(waiting.size, self._clock() - waiting.since)
        else:
            self._refused.pop(key, None)
            self._unsent.pop(key, None)
        if isinstance(result, bytes):
            self._latency_seconds.add(self._clock() - waiting.made_at)
        elif not isinstance(result, SessionExpiredError):  # which is for the client to know
            self.failed += 1
        self._keys.pop(waiting.number, None)
        self.pending_bytes -= waiting.size
        for future in waiting.futures:
            if future.done():
                continue
            if isinstance(result, bytes):
                future.set_result(result)
            else:
                future.set_exception(result)

    # -- time

    @property
    def deadline(self) -> float:
        """When there is something to do."""
        if not self._waiting:
            return math.inf
        soonest = self._next_deadline
        if self._host.leader is not None:
            soonest = min(soonest, self._sent_again_at)
            for waiting in islice(self._refused.values(), 1):
                soonest = min(soonest, waiting.since)
        return soonest

    def on_tick(self, now: float) -> None:
        """End what has waited too long."""
        if now < self._next_deadline:
            return
        for key, waiting in tuple(self._waiting.items()):
            if now >= waiting.deadline:
                self._end(key, self._late(key, waiting))
        self._next_deadline = min(
            (waiting.deadline for waiting in self._waiting.values()), default=math.inf
        )

    def _late(self, key: tuple[int, int] | str, waiting: _Waiting) -> ConsensusError:
        if not waiting.was_sent or isinstance(key, str):
            told = "no master took the request of a client in time"
            return NoMasterError(because(told, self._host.why_no_master()))
        return OutcomeUnknownError(
            f"no outcome of request {key[1]} in time; repeat it under the same number to learn it"
        )

    def close(self, error: NotAppliedError, reason: str) -> None:
        """End everything: what never left was not applied, the rest is unknown."""
        for key, waiting in tuple(self._waiting.items()):
            if not waiting.was_sent or isinstance(key, str):
                self._end(key, error)
            else:
                unknown = f"request {key[1]}: {reason}; repeat it elsewhere"
                self._end(key, OutcomeUnknownError(unknown))


def _due(
    where: dict[tuple[int, int] | str, _Waiting], until: float
) -> list[tuple[tuple[int, int] | str, _Waiting]]:
    """Take out those that are there since then or longer; they come first."""
    found = list(takewhile(lambda item: item[1].since <= until, where.items()))
    for key, _ in found:
        del where[key]
    return found

"""Asks the members of a cluster, one after the other until one answers, over whatever leads there.

What a request that got no answer has done is not known. So only what bears it is repeated then:
not a submit without a session, and no call that means the very member that is asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

import msgspec

from clusterconsensus import calls
from clusterconsensus.calls import Call, Permission
from clusterconsensus.errors import (
    ConsensusError,
    DivergedError,
    InvalidChangeError,
    NotAppliedError,
    Outcome,
    OutcomeUnknownError,
    ParticipantClosedError,
    RemovedError,
    SessionExpiredError,
    SettingsError,
)
from clusterconsensus.transport.http.paths import VERB_OF

PAUSE_SECONDS = 0.05
MAX_PAUSE_SECONDS = 1.0
"""Between two rounds over all addresses; doubles from the one to the other."""

STAYING = (calls.Elect, calls.Snapshot)
"""Calls that mean the very member that is asked."""
ELSEWHERE = (ParticipantClosedError, RemovedError, DivergedError)
"""One member cannot do it, another can."""


class ResponseLostError(Exception):
    """A request was sent, and no answer came that says what became of it."""


class ConnectError(Exception):
    """A request was not sent."""


def _of_this_call(failure: ConsensusError, was_lost: bool) -> ConsensusError:
    """What an answer says of the request that it answers. The member knows nothing of those before;
    whoever asks does."""
    if not isinstance(failure, OutcomeUnknownError) or failure.refusal is None:
        return failure
    if isinstance(failure, SessionExpiredError):
        return SessionExpiredError(str(failure)) if was_lost else failure
    return failure.refusal


class Failover:
    """Knows some members of a cluster, and asks whichever answers; ``_post`` says how.

    Arguments:
        addresses: Of each.
        cluster: The cluster's name.

    Raises:
        SettingsError: there is no address.
    """

    def __init__(self, addresses: Sequence[str], cluster: str) -> None:
        if not addresses:
            raise SettingsError("a client needs the address of at least one member")
        self._addresses = addresses
        self._cluster = cluster
        self._current = 0
        """The address that answered last."""

    @property
    def is_open(self) -> bool:
        """Whether anything can be asked."""
        return True

    def open(self) -> None:
        """Be ready to ask; in the event loop that will be used."""

    async def aclose(self) -> None:
        """Ask no more; what is under way fails."""

    async def ask(self, call: Call, deadline: float) -> bytes:
        """Ask one member after the other, until one answers or the deadline has passed; at least
        each of them once. Returns the answer as JSON. An error tells of all that was asked here.

        Raises:
            ConsensusError: as the method of ``Participant`` that does the same.
            NotAppliedError: no member can be reached.
            OutcomeUnknownError: it was asked for, and no answer came.
        """
        if not self.is_open:
            raise ParticipantClosedError("the client is not open: use 'async with Client(...)'")
        verb = VERB_OF[type(call)]
        acked_below = 0
        if isinstance(call, calls.Submit):
            # Members of an earlier version refuse a field that they do not know.
            acked_below, call = call.acked_below, msgspec.structs.replace(call, acked_below=0)
        post = partial(self._post, acked_below=acked_below) if acked_below > 1 else self._post
        try:
            body = msgspec.json.encode(call)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidChangeError(f"JSON cannot hold this {verb}: {error}") from error
        loop = asyncio.get_running_loop()
        stays = isinstance(call, STAYING)
        is_once = stays or (isinstance(call, calls.Submit) and not call.number)
        changes = calls.permission(call) is not Permission.READ
        failures: dict[str, Exception] = {}
        """By address: what its member said last, or else why it says nothing."""
        last: Exception
        was_lost = False
        pause = PAUSE_SECONDS
        while True:
            for untried in range(len(self._addresses), 0, -1):
                place = self._current
                address = self._addresses[place]
                seconds = max(0.001, deadline - loop.time()) / (1 if is_once else untried)
                is_final = False
                try:
                    return await post(address, verb, body, seconds)
                except (ConnectError, ResponseLostError) as failure:
                    last = failure
                    was_lost = was_lost or (changes and isinstance(failure, ResponseLostError))
                except ConsensusError as failure:
                    last = _of_this_call(failure, was_lost)
                    is_final = stays or not (last.retryable or isinstance(last, ELSEWHERE))
                    if is_final and not (was_lost and last.outcome is Outcome.NOT_APPLIED):
                        raise last from None
                    was_lost = was_lost or last.outcome is Outcome.UNKNOWN
                if isinstance(last, ConsensusError) or address not in failures:
                    failures.pop(address, None)
                    failures[address] = last  # behind what others said before
                if not self.is_open:
                    raise ParticipantClosedError("the client was closed meanwhile")
                if self._current == place:
                    self._current = (place + 1) % len(self._addresses)
                if is_final or loop.time() >= deadline or (is_once and was_lost):
                    raise self._given_up(verb, failures, was_lost)
            if loop.time() + pause >= deadline:
                raise self._given_up(verb, failures, was_lost)
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_PAUSE_SECONDS)

    def _given_up(
        self, verb: str, failures: dict[str, Exception], was_lost: bool
    ) -> ConsensusError:
        """The error that says most of what is known."""
        said = [failure for failure in failures.values() if isinstance(failure, ConsensusError)]
        if said and (said[-1].outcome is Outcome.UNKNOWN or not was_lost):
            return said[-1]
        reasons = "; ".join(f"{address}: {failure}" for address, failure in failures.items())
        if was_lost:
            return OutcomeUnknownError(f"no answer to {verb!r} came in time: {reasons}")
        return NotAppliedError(f"no member of {self._cluster!r} answers: {reasons}")

    async def _post(
        self, address: str, verb: str, body: bytes, seconds: float, acked_below: int = 0
    ) -> bytes:
        """Ask one member, with the call as JSON, and return its answer. ``acked_below`` is that of
        a submit, and goes beside the JSON.

        Raises:
            ConsensusError: what it answered.
            UnreachedError: the call was not sent.
            LostError: it was sent, and there is no answer.
        """
        raise NotImplementedError

"""``Client``: for programs that use a cluster and are no members of it.

It asks any member over HTTP, and another one when that fails. A submit belongs to a session and has
a number, so that repeating it elsewhere cannot apply it twice. Needs the extra ``http`` or ``cli``.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any, Literal, Self
from uuid import uuid4

import msgspec

from clusterconsensus import calls
from clusterconsensus.affinity import LoopAffinity
from clusterconsensus.calls import Call
from clusterconsensus.client.failover import Failover
from clusterconsensus.consensus.sessions import FIRST_SECRET_NUMBER
from clusterconsensus.consensus.types import Member
from clusterconsensus.errors import (
    ApplyError,
    ConsensusError,
    NoMasterError,
    Outcome,
    OutcomeUnknownError,
    OverloadedError,
    SessionExpiredError,
)
from clusterconsensus.shared_retry import answer_to
from clusterconsensus.transport.tls import Tls

TIMEOUT_SECONDS = 10.0
WINDOW = 64
"""Submits of one session that may be under way: the cluster remembers so many numbers."""
CLOSE_SECONDS = 0.5
"""How long a client that closes tries to end its session."""
SESSION_IDLE_SECONDS = 60.0
"""A session that was not used for this long is not trusted to exist any more."""

_results = msgspec.json.Decoder(list[calls.Result])


LONGEST_SECONDS = 1e8
"""No call waits longer, whatever it is told."""


class Client:
    """Asks a cluster from outside; to be used as ``async with Client(...) as client``.

    Every call tries one address after the other until its timeout. It raises the same errors as the
    method of ``Participant`` with the same name, and ``NotAppliedError`` when no member can be
    reached. Changes, questions and answers are what JSON can hold.

    Arguments:
        addresses: ``"host:port"`` of one or more members, where they answer HTTP.
        cluster: The cluster's name.
        tls: This program's certificate and whom it believes; None for plain HTTP.
        timeout: Seconds that a call tries, when it is not told otherwise.
        name: This client's own, 1 to 64 of ``A-Z a-z 0-9 . _ -``, if it should be known by one;
            a second client under the same name ends the session of the first.

    Raises:
        TransportError: an address or a file of ``tls`` cannot be used.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        cluster: str,
        *,
        tls: Tls | None = None,
        timeout: float = TIMEOUT_SECONDS,
        name: str | None = None,
    ) -> None:
        held = [addresses] if isinstance(addresses, str) else list(addresses)
        self._asker = self._make_asker(held, cluster, tls)
        self._timeout = timeout
        self._name = name or f"client-{uuid4().hex}"
        self._session = 0
        self._session_used_at = 0.0
        self._affinity: LoopAffinity | None = None
        self._opening = asyncio.Lock()
        self._last_number = 0
        self._under_way: set[int] = set()
        """Numbers of submits that somebody waits for."""
        self._has_room = asyncio.Event()
        self._unknown: dict[int, tuple[int, list[Any]]] = {}
        """Session and changes of those that ended without an outcome, by number."""
        self._run = object()
        """Stands for this client, whose numbers mean nothing to others."""

    def _make_asker(self, addresses: Sequence[str], cluster: str, tls: Tls | None) -> Failover:
        """What leads to the members."""
        from clusterconsensus.client.http import HttpClient  # which needs an extra

        return HttpClient(addresses, cluster, tls)

    async def __aenter__(self) -> Self:
        self._affinity = LoopAffinity("this client", "one client for each event loop")
        self._asker.open()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """End the session and close the connections.

        Calls under way end with an error, and their changes may be applied.
        """
        session, self._session = self._session, 0
        if session >= FIRST_SECRET_NUMBER:  # others are of clusters that know no end of them
            closing = calls.CloseSession(session=session)
            with suppress(ConsensusError):  # then it ends by itself, later
                await self._asker.ask(closing, self._deadline(CLOSE_SECONDS))
        await self._asker.aclose()

    # -- changes

    async def submit(self, change: Any, *, timeout: float | None = None) -> Any:
        """Apply a change, once, and return what ``State.apply`` returned.

        Raises:
            ApplyError: ``State.apply`` raised.
            NotAppliedError: it was not applied and never will be.
            OutcomeUnknownError: no answer came in time; see ``retry``.

        **Cancellation**: the change may be applied, or may yet be.
        """
        [result] = await self.submit_all([change], timeout=timeout)
        if isinstance(result, ApplyError):
            raise result
        return result

    async def submit_all(
        self, changes: Sequence[Any], *, timeout: float | None = None
    ) -> list[Any]:
        """Apply several changes, once, as one atomic batch.

        Returns what each returned, with an ``ApplyError`` in the place of one that raised.
        Otherwise as ``submit``.
        """
        held = list(changes)
        if not held:
            return []
        deadline = self._deadline(timeout)
        number = await self._next_number(deadline)
        try:
            while True:
                session = await self._standing_session(deadline)
                try:
                    return await self._submit(session, number, held, deadline)
                except SessionExpiredError as error:
                    if error.refusal is None:
                        raise
                    # It was sent once and met no session, so it may go again in another one.
                    if asyncio.get_running_loop().time() >= deadline:
                        raise error.refusal from error
        finally:
            self._under_way.discard(number)
            self._has_room.set()

    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> list[Any]:
        """Ask again for the outcome of a submit; it is applied now if it was not.

        Returns:
            As ``submit_all``, also for a single change.

        Raises:
            SessionExpiredError: too much time has passed, or too many submits, to tell.
            OutcomeUnknownError: no answer came in time again.
        """
        found: list[Any] = await answer_to(error, lambda: self._retry(error, timeout))
        return found

    async def _retry(self, error: OutcomeUnknownError, timeout: float | None) -> list[Any]:
        number = error.request or 0
        is_own = error.asked is None or error.asked is self._run
        if number not in self._unknown or not is_own:
            raise SessionExpiredError("this client does not remember the changes of that request")
        session, changes = self._unknown[number]
        try:
            return await self._submit(session, number, changes, self._deadline(timeout))
        except SessionExpiredError as error:
            raise SessionExpiredError(str(error), number) from error
        except ConsensusError as refusal:
            if refusal.outcome is not Outcome.NOT_APPLIED:
                raise
            # Only this asking came to nothing; the one before may have been heard.
            text = f"whether it was applied is still not known: {refusal}"
            raise OutcomeUnknownError(text, number) from refusal

    def _deadline(self, timeout: float | None) -> float:
        if self._affinity is not None:
            self._affinity.check()
        seconds = self._timeout if timeout is None else timeout
        if math.isnan(seconds):
            raise ValueError("the timeout is not a number")
        seconds = min(seconds, LONGEST_SECONDS)
        return asyncio.get_running_loop().time() + seconds

    async def _next_number(self, deadline: float) -> int:
        """A new number, as soon as that makes no request under way too old to be repeated."""
        try:
            async with asyncio.timeout_at(deadline):
                while self._under_way and self._last_number + 1 - min(self._under_way) >= WINDOW:
                    self._has_room.clear()
                    await self._has_room.wait()
        except TimeoutError:
            raise OverloadedError(
                f"{WINDOW} submits of this client are under way, which is the limit: submit "
                "several changes at once, or by several clients"
            ) from None
        self._last_number += 1
        self._under_way.add(self._last_number)
        return self._last_number

    async def _standing_session(self, deadline: float) -> int:
        """The number of this client's session, which is opened if it may have ended."""
        try:
            async with asyncio.timeout_at(deadline):
                await self._opening.acquire()
        except TimeoutError:
            raise NoMasterError("no session was opened for this client in time") from None
        try:
            now = asyncio.get_running_loop().time()
            alone = len(self._under_way) == 1 and not self._unknown
            if alone and now - self._session_used_at > SESSION_IDLE_SECONDS:
                self._session = 0
            if not self._session:
                opening = calls.OpenSession(client=self._name)
                try:
                    answer = await self._asker.ask(opening, deadline)
                except OutcomeUnknownError as error:  # of the session, not of any change
                    raise NoMasterError(f"no session was opened: {error}") from error
                self._session = msgspec.json.decode(answer, type=int)
            self._session_used_at = now
            return self._session
        finally:
            self._opening.release()

    async def _submit(
        self, session: int, number: int, changes: list[Any], deadline: float
    ) -> list[Any]:
        needed = [held for held, (old, _) in self._unknown.items() if old == session]
        acked_below = min([number, *self._under_way, *needed])
        call = calls.Submit(
            changes=changes, session=session, number=number, acked_below=acked_below
        )
        try:
            found = await self._asker.ask(call, deadline)
        except SessionExpiredError:
            for held in [held for held, (old, _) in self._unknown.items() if old == session]:
                del self._unknown[held]
            if session == self._session:
                self._session = 0
            raise
        except OutcomeUnknownError as error:
            error.request = number
            error.asked = self._run
            self._unknown[number] = (session, changes)
            while len(self._unknown) > WINDOW:
                del self._unknown[next(iter(self._unknown))]
            raise
        self._unknown.pop(number, None)
        return [
            result.value if result.error is None else calls.error(result.error)
            for result in _results.decode(found)
        ]

    # -- questions

    async def read(
        self,
        question: Any = None,
        *,
        consistency: Literal["linearizable", "lease", "local"] = "linearizable",
        max_staleness_seconds: float | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Ask the state by its method ``query(question)``, and return what that returns.

        **Consistency**: as ``Participant.read``; a local read is answered by the member that
        happens to be asked.
        """
        call = calls.Read(
            question=question,
            consistency=consistency,
            max_staleness_seconds=max_staleness_seconds,
        )
        return await self.call(call, timeout=timeout)

    async def status(self, *, timeout: float | None = None) -> dict[str, Any]:
        """``Participant.status`` of the member that happens to be asked, as a dict."""
        found: dict[str, Any] = await self.call(calls.Status(), timeout=timeout)
        return found

    async def ping_master(self, *, timeout: float | None = None) -> float:
        """Prove that a master leads a quorum now; returns how many seconds that took there."""
        return float(await self.call(calls.Ping(), timeout=timeout))

    # -- the cluster

    async def add_participant(
        self,
        member: Member,
        *,
        learner: bool = False,
        priority: int = 1,
        timeout: float | None = None,
    ) -> None:
        """``Participant.add_participant``."""
        call = calls.Add(id=member.id, address=member.address, learner=learner, priority=priority)
        await self.call(call, timeout=timeout)

    async def remove_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        """``Participant.remove_participant``."""
        await self.call(calls.Remove(id=member_id, force=force), timeout=timeout)

    async def replace_participant(
        self, member: Member, *, force: bool = False, timeout: float | None = None
    ) -> None:
        """``Participant.replace_participant``."""
        call = calls.Replace(id=member.id, address=member.address, force=force)
        await self.call(call, timeout=timeout)

    async def move_participant(
        self, member_id: str, address: str, *, timeout: float | None = None
    ) -> None:
        """``Participant.move_participant``."""
        await self.call(calls.Move(id=member_id, address=address), timeout=timeout)

    async def promote_participant(self, member_id: str, *, timeout: float | None = None) -> None:
        """``Participant.promote_participant``."""
        await self.call(calls.Promote(id=member_id), timeout=timeout)

    async def demote_participant(
        self, member_id: str, *, force: bool = False, timeout: float | None = None
    ) -> None:
        """``Participant.demote_participant``."""
        await self.call(calls.Demote(id=member_id, force=force), timeout=timeout)

    async def set_priority(
        self, member_id: str, priority: int, *, timeout: float | None = None
    ) -> None:
        """``Participant.set_priority``."""
        await self.call(calls.Prioritize(id=member_id, priority=priority), timeout=timeout)

    async def transfer_master(
        self, member_id: str | None = None, *, timeout: float | None = None
    ) -> None:
        """``Participant.transfer_master``."""
        await self.call(calls.Transfer(id=member_id or ""), timeout=timeout)

    async def start_election(self, *, timeout: float | None = None) -> None:
        """``Participant.start_election``, on the first member that can be reached."""
        await self.call(calls.Elect(), timeout=timeout)

    async def snapshot(self, *, timeout: float | None = None) -> dict[str, Any]:
        """``Participant.snapshot`` of the first member that can be reached, as a dict."""
        found: dict[str, Any] = await self.call(calls.Snapshot(), timeout=timeout)
        return found

    # -- how

    async def call(self, call: Call, *, timeout: float | None = None) -> Any:
        """Make any call of ``clusterconsensus.calls`` and return its answer as plain data.

        Raises:
            ConsensusError: as the method of ``Participant`` that does the same.
        """
        return msgspec.json.decode(await self._asker.ask(call, self._deadline(timeout)))

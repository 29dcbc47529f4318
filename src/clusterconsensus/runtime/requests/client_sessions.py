"""Sessions of clients that are no members, as they are given out, found again and ended (X6).

**Numbers.** A client knows its session by a number that nobody guesses and that no other cluster
gives out, nor one that was restored from a backup of this one: it is made of the secret part of the
session, drawn by the member that was asked, and of the cluster's id. Applying knows the session by
the sequence of its entry, as ever. Where some member does not know of secrets yet, that sequence is
what the client is given, too.

**Owners.** The owner of a session is the client's own name and, where a certificate proves who
asks, a digest of that. So nobody else can go on in the session, or open one in its place.

**What is certain.** Whether a session exists is found out before anything is sent, if need be by a
linearizable read. Who is told that it does not, or that nobody leads, also hears that this very
call did nothing (``OutcomeUnknownError.refusal``).
"""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b

from clusterconsensus.consensus.master import SECRETS_LEVEL
from clusterconsensus.consensus.messages import CloseSession
from clusterconsensus.consensus.sessions import (
    CLIENT,
    FIRST_SECRET_NUMBER,
    SECRET_BITS,
    Request,
    Session,
)
from clusterconsensus.consensus.types import ITSELF
from clusterconsensus.errors import (
    ConsensusError,
    DeniedError,
    NoMasterError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadFailedError,
    SessionExpiredError,
)
from clusterconsensus.runtime.apply_loop import ApplyLoop
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.membership.tracker import MembershipTracker
from clusterconsensus.runtime.requests.client_requests import ClientRequests
from clusterconsensus.runtime.requests.reads import ReadRequests

MAX_NAME_BEFORE = 64
"""A master of an earlier version takes no longer name of a client."""
MAX_FINGERPRINTS = 16_384
"""How many relayed requests a member remembers, to detect a number used for other changes."""


def _digest(data: bytes, key: bytes = b"") -> int:
    """A number of ``SECRET_BITS``."""
    found = blake2b(data, key=key, digest_size=8).digest()
    return int.from_bytes(found, "big") >> (64 - SECRET_BITS)


class ClientSessions:
    """The sessions of clients, at one running member.

    Arguments:
        host: The running member.
        requests: Carries what clients ask for.
        reads: Finds out whether a session exists that this member has not heard of.
        membership: Knows what all members know.
        apply_loop: Has a session closed, where this member leads.
    """

    def __init__(
        self,
        host: Host,
        requests: ClientRequests,
        reads: ReadRequests,
        membership: MembershipTracker,
        apply_loop: ApplyLoop,
    ) -> None:
        self._host = host
        self._applier = host.parts.applier
        self._envelopes = host.parts.envelopes
        self._chance = host.parts.environment.chance
        self._clock = host.clock
        self._settings = host.settings
        self._requests = requests
        self._reads = reads
        self._membership = membership
        self._apply_loop = apply_loop
        self._key = b""
        self._drawn = 0
        self._fingerprints: OrderedDict[tuple[int, int], int] = OrderedDict()

    async def open(self, client: str, caller: str, timeout: float | None) -> int:
        """Open a session, in place of the client's earlier one; returns the client's number of it.

        Raises:
            NotAppliedError: none was opened.
        """
        seconds = self._settings.submit_timeout_seconds if timeout is None else timeout
        deadline = self._clock() + seconds
        secret = self._draw()
        # Opens that overlap come from different clients with the same name. They must not share a
        # session, and replacing each other's could starve both, so the loser gets a unique name.
        for name in (client, f"{client[:48]}~{self._draw():x}"):
            owner = self._owner(name, caller)
            if self._requests.is_opening(owner):
                continue
            number = int(await self._requests.open(owner, deadline - self._clock(), secret))
            held = self._applier.sessions.get(number)
            if held is not None and held.secret in (0, secret):  # else two opens had equal nonces
                return FIRST_SECRET_NUMBER + (held.secret ^ self._mask) if held.secret else number
        raise NotAppliedError(f"the new session of client {client!r} was closed before its use")

    def _owner(self, client: str, caller: str) -> str:
        name = f"{client}@{_proof(caller)}" if caller else client
        if len(name) > MAX_NAME_BEFORE and self._membership.feature_level() < SECRETS_LEVEL:
            return client
        return name

    async def submit(
        self,
        session: int,
        number: int,
        request: Request,
        size: int,
        *,
        caller: str | None = None,
        acked_below: int = 0,
        fingerprint: int = 0,
        timeout: float | None = None,
    ) -> bytes:
        """Have a request applied in a client's session, once; returns its outcome.

        Arguments:
            session, number: The client's.
            size: Of the request, in bytes.
            caller: Who asks, as a certificate proves it, or empty; None if this process answers for
                it.
            acked_below: The client has the outcomes of all numbers below this one.
            fingerprint: A hash of the changes as the client sent them.
            timeout: Seconds; ``submit_timeout_seconds`` by default.

        Raises:
            DeniedError: the session is another client's.
            NotAppliedError, ReadFailedError: this call did nothing.
            OutcomeUnknownError: nobody knows it in time, or the session is gone.
        """
        seconds = self._settings.submit_timeout_seconds if timeout is None else timeout
        deadline = self._clock() + seconds
        held = self._find(session)
        if held is None:
            await self._reads.read(seconds)  # it may have been opened elsewhere just now
            held = self._find(session)
        if held is None:
            text = (
                f"session {session} is not known: it has ended, or is of another cluster; request "
                f"{number} was not taken in it"
            )
            raise SessionExpiredError(text, refusal=NotAppliedError(text))
        _demand(held, session, caller)
        self._check_repetition(held, number, fingerprint)
        outcome = held.outcomes.get(number)
        if outcome is not None:
            return outcome  # it was applied here, so it is chosen, whoever leads now
        left = max(0.0, deadline - self._clock())
        return await self._requests.submit(held.number, number, request, size, left, acked_below)

    def _check_repetition(self, session: Session, number: int, fingerprint: int) -> None:
        """Refuse a request that would get the result of a different one with the same number.

        Only requests relayed here are compared: the session table does not keep changes.
        """
        key = (session.number, number)
        if number not in session.outcomes and not self._requests.is_pending(*key):
            self._fingerprints[key] = fingerprint
            if len(self._fingerprints) > MAX_FINGERPRINTS:
                self._fingerprints.popitem(last=False)
        elif self._fingerprints.get(key, fingerprint) != fingerprint:
            raise SessionExpiredError(
                f"request number {number} was already used for different changes; a session must "
                "be used by one client only: open a new session"
            )

    def close(self, session: int, caller: str | None) -> None:
        """Let a session end, as its client needs it no more. What is lost of this does no harm: the
        session ends when it was idle for long.

        Raises:
            DeniedError: the session is another client's.
        """
        held = self._find(session)
        if held is None:
            return
        _demand(held, session, caller)
        leader = self._host.leader
        if leader == ITSELF:
            self._apply_loop.close_session(held.number)
        elif leader is not None:
            self._host.messenger.send(leader, CloseSession(held.number))

    def _find(self, session: int) -> Session | None:
        """The client's session that has this number, as far as this member has applied."""
        table = self._applier.sessions
        if session >= FIRST_SECRET_NUMBER:
            return table.with_secret((session - FIRST_SECRET_NUMBER) ^ self._mask)
        held = table.get(session)
        is_clients = held is not None and not held.secret and held.owner.startswith(CLIENT)
        return held if is_clients else None

    @property
    def _mask(self) -> int:
        """Makes the numbers of one cluster mean nothing in another."""
        return _digest(self._envelopes.cluster_id.encode())

    def _draw(self) -> int:
        """A new secret part. Not the source's own numbers: with enough of them, all that follow
        could be told."""
        if not self._key:
            self._key = self._chance.getrandbits(256).to_bytes(32, "big")
        self._drawn += 1
        return _digest(self._drawn.to_bytes(8, "big"), self._key) or 1


def unknown(number: int, refusal: ConsensusError) -> OutcomeUnknownError:
    """What is known of a client's request when this call came to nothing: an earlier one under its
    number may have been heard elsewhere."""
    if isinstance(refusal, ReadFailedError):
        refusal = NoMasterError(str(refusal))
    text = (
        f"{refusal}; whether request {number} was applied before is not known here: repeat it "
        "under the same number"
    )
    return OutcomeUnknownError(text, refusal=refusal)


def _proof(caller: str) -> str:
    return blake2b(caller.encode("utf-8", "backslashreplace"), digest_size=12).hexdigest()


def _demand(held: Session, session: int, caller: str | None) -> None:
    """Let a session be used by its own client only. One that was opened without a certificate
    belongs to whoever knows its number."""
    proof = held.owner.partition("@")[2]
    if proof and caller is not None and proof != _proof(caller):
        raise DeniedError(f"session {session} belongs to a client with another certificate")

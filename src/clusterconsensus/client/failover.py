"""Sends a call to one member after another until one responds.

A request without a response may have been executed, so it is repeated only if that is safe: not a
submit without a session, and not a call that is meant for one particular member.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.calls import Call, Permission
from clusterconsensus.client.connector import ConnectError, Connector, Response, ResponseLostError
from clusterconsensus.client.restore_notice import RESTORED
from clusterconsensus.consensus.lineage import are_related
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
    WrongClusterError,
)
from clusterconsensus.printable import printable
from clusterconsensus.transport.address import lookup_note
from clusterconsensus.transport.http import paths
from clusterconsensus.transport.http.paths import ClusterInfo

logger = logging.getLogger("clusterconsensus.client")

PAUSE_SECONDS = 0.05
MAX_PAUSE_SECONDS = 0.25
"""The pause between two rounds over all addresses doubles from the first value to the second."""
MEMBER_PART = 0.9
"""The fraction of an attempt's time that the member may use, so that its error still arrives."""
PATIENCE = 2.0
"""Election timeouts after which a silent member is left."""
MIN_ELECTION_SECONDS = 0.25
"""Clients assume no shorter election timeout: they may be further away than the members."""
UPLOAD_BYTES_PER_SECOND = 1024 * 1024
"""A large request extends the patience at this rate."""
MAX_ERROR_BYTES = 16 * 1024 * 1024
"""The rest of a longer error response is not read."""

MEMBER_CALLS = (calls.Elect, calls.Snapshot)
"""Calls that act on the member that receives them."""
MEMBER_ERRORS = (ParticipantClosedError, RemovedError, DivergedError, WrongClusterError)
"""Errors that are permanent for one member, while another may succeed."""

_decode_failure = msgspec.json.Decoder(calls.Failure).decode
_SHAPES: dict[str, Any] = {"submit": list[dict[str, msgspec.Raw]], "session": int}
"""The types of JSON responses, as far as the endpoint determines them."""


class Answer(msgspec.Struct, frozen=True):
    """A successful response."""

    body: bytes
    is_frames: bool
    """Whether it has a store's binary format instead of JSON."""
    is_legacy: bool
    """Whether the member is below feature level 4."""


class Failover:
    """The members that a client knows, and what it has learned from their responses.

    Arguments:
        cluster: The cluster's name, for errors.
        cluster_id: The id that members must have; empty to adopt the first one seen.
        accept: The preferred media type of responses.
    """

    def __init__(
        self,
        connector: Connector,
        addresses: Sequence[str],
        cluster: str,
        cluster_id: str,
        accept: str,
    ) -> None:
        self.connector = connector
        self.addresses = addresses
        self.cluster_id = cluster_id
        self.era = 0
        """The highest ``ClusterInfo.era`` that this client's cluster has reported."""
        self.on_restored: Callable[[WrongClusterError], None] | None = None
        """Called when the client moves to a restored cluster; None if it must not."""
        self.moves = 0
        """How often the client has moved to a restored cluster."""
        self._successor: ClusterInfo | None = None
        """A restored cluster that has refused a request, and to which the client may move."""
        self.is_open = False
        self.info: ClusterInfo | None = None
        """From the latest successful response."""
        self._info_header: str | None = None
        self._cluster = cluster
        self._accept = accept
        self._current = 0

    @property
    def address(self) -> str:
        """The member that gets the next request."""
        return self.addresses[self._current]

    @property
    def election_seconds(self) -> float:
        """The cluster's election timeout, on which the client bases its own timeouts."""
        return max(MIN_ELECTION_SECONDS, (self.info or ClusterInfo()).election_seconds)

    def leave(self, address: str) -> None:
        """Move on from a member that failed, unless another request has done so."""
        if self.address == address:
            self._current = (self._current + 1) % len(self.addresses)

    def check_open(self) -> None:
        """Raise ``ParticipantClosedError`` before the client is opened and after it is closed."""
        if not self.is_open:
            raise ParticipantClosedError("the client is not open: use it in 'async with'")

    def check_not_moved(self, moves: int) -> None:
        """Raise ``WrongClusterError`` if ``self.moves`` has changed since a call began."""
        if self.moves != moves:
            raise WrongClusterError(RESTORED) from None

    async def ask(
        self,
        call: Call,
        deadline: float,
        *,
        patience: float = math.inf,
        idempotent: bool = False,
        after_loss: Callable[[], Call] | None = None,
    ) -> Answer:
        """Try the members until one responds or the deadline passes. Errors cover all attempts.

        Arguments:
            patience: Election timeouts that one attempt may take. It doubles after a slow round, so
                that a slow cluster still makes progress.
            idempotent: Whether a submit without a session may be repeated.
            after_loss: Returns the call to send in place of one whose response was lost.

        Raises:
            ConsensusError: as the corresponding method of ``Participant``.
            NotAppliedError: no member is reachable.
            OutcomeUnknownError: the call was sent, and no response arrived.
        """
        self.check_open()
        moves = self.moves
        try:
            return await self._try_members(call, deadline, patience, idempotent, after_loss)
        except WrongClusterError:
            if self.moves == moves:
                self._follow_restore()
            self.check_not_moved(moves)
            raise

    def _note_foreign(self, other: ClusterInfo) -> None:
        """Remember another cluster if it is a later restore of this one, so tokens only grow."""
        if other.era > self.era and are_related(self.cluster_id, other.cluster_id):
            self._successor = other

    def _follow_restore(self) -> None:
        other, self._successor = self._successor, None
        if other is None or self.on_restored is None:
            return
        self.moves += 1
        logger.warning("%s: %s", self._cluster, RESTORED)
        self.cluster_id, self.era = other.cluster_id, other.era
        self.info, self._info_header = other, None
        self.on_restored(WrongClusterError(RESTORED))

    async def _try_members(
        self,
        call: Call,
        deadline: float,
        patience: float,
        idempotent: bool,
        after_loss: Callable[[], Call] | None,
    ) -> Answer:
        # All attempts name the same cluster, even if the client moves to a restored one meanwhile.
        pinned = {paths.CLUSTER_ID_HEADER: self.cluster_id} if self.cluster_id else {}
        endpoint = paths.ENDPOINT_OF[type(call)]
        headers, body = _encode(call)
        clock = asyncio.get_running_loop().time
        stays = isinstance(call, MEMBER_CALLS)
        is_once = stays or (isinstance(call, calls.Submit) and not (call.number or idempotent))
        limit = patience * self.election_seconds + len(body) / UPLOAD_BYTES_PER_SECOND
        failures: dict[str, Exception] = {}  # each member's last error, or why it sent none
        last: Exception
        was_lost = False
        pause = PAUSE_SECONDS
        while True:
            began = clock()
            for untried in range(len(self.addresses), 0, -1):
                address = self.address
                seconds = max(0.001, deadline - clock()) / (1 if is_once else untried)
                if seconds > 1.25 * limit:  # else the remainder would be too short for an attempt
                    seconds = limit
                is_final = False
                try:
                    return await self.post(
                        address, endpoint, headers | pinned, body, seconds, deadline
                    )
                except ConnectError as failure:
                    last = failure
                except ResponseLostError as failure:
                    last, was_lost = failure, calls.permission(call) is not Permission.READ
                    if after_loss is not None:
                        headers, body = _encode(after_loss())
                except ConsensusError as failure:
                    last = _of_this_call(failure, was_lost)
                    is_final = stays or not (last.retryable or isinstance(last, MEMBER_ERRORS))
                    if is_final and not (was_lost and last.outcome is Outcome.NOT_APPLIED):
                        raise last from None
                    was_lost = was_lost or last.outcome is Outcome.UNKNOWN
                if isinstance(last, ConsensusError) or address not in failures:
                    failures.pop(address, None)
                    failures[address] = last  # the newest goes last
                if not self.is_open:
                    kind = OutcomeUnknownError if was_lost else ParticipantClosedError
                    raise kind("the client was closed during the call")
                self.leave(address)
                if is_final or clock() >= deadline or (is_once and was_lost):
                    raise self.summarize(endpoint, failures, was_lost)
            if clock() + pause >= deadline or self.are_all_foreign(failures):
                raise self.summarize(endpoint, failures, was_lost)
            if clock() - began >= limit * MEMBER_PART:
                limit *= 2
            await asyncio.sleep(pause)
            pause = min(2 * pause, MAX_PAUSE_SECONDS)

    def are_all_foreign(self, failures: Mapping[str, Exception]) -> bool:
        """Return whether every address has turned out to belong to another cluster."""
        return all(isinstance(failures.get(each), WrongClusterError) for each in self.addresses)

    def summarize(
        self, endpoint: str, failures: Mapping[str, Exception], was_lost: bool
    ) -> ConsensusError:
        """Return the most informative error for the failures at each address."""
        errors = [failure for failure in failures.values() if isinstance(failure, ConsensusError)]
        # A closed member can restart, and a removed one says nothing about the others. Their errors
        # would make an outage look permanent, and end the waits that should outlast it.
        gone = (RemovedError, DivergedError)
        if not all(isinstance(failures.get(each), gone) for each in self.addresses):
            errors = [e for e in errors if not isinstance(e, (ParticipantClosedError, *gone))]
        errors.sort(key=lambda error: not isinstance(error, WrongClusterError))
        if errors and (errors[-1].outcome is Outcome.UNKNOWN or not was_lost):
            return errors[-1]
        reasons = "; ".join(f"{address}: {failure}" for address, failure in failures.items())
        if was_lost:
            return OutcomeUnknownError(f"{endpoint!r} was sent, but no result arrived: {reasons}")
        return NotAppliedError(f"no member of {self._cluster!r} answers: {reasons}")

    # -- one attempt

    async def post(
        self,
        address: str,
        endpoint: str,
        headers: Mapping[str, str],
        body: bytes,
        seconds: float,
        deadline: float,
    ) -> Answer:
        """Send a request to one member, which may be silent for ``seconds`` at a time.

        Raises:
            ConsensusError: the member's error.
            ConnectError: the request was not sent.
            ResponseLostError: it was sent, and no complete response arrived.
        """
        response = None
        chunks: list[bytes] = []
        size = 0
        try:
            async with asyncio.timeout(seconds) as timeout:
                response = await self.send(address, endpoint, headers, body, seconds)
                while chunk := await response.read():
                    if chunks:
                        now = asyncio.get_running_loop().time()
                        timeout.reschedule(min(deadline, now + seconds))
                    chunks.append(chunk)
                    size += len(chunk)
                    if size > MAX_ERROR_BYTES and response.status != HTTPStatus.OK:
                        break
            content = b"".join(chunks)
            _check_shape(endpoint, response, content)
            return self.check(address, response, content)
        except TimeoutError:
            kind = ConnectError if response is None else ResponseLostError
            raise kind(f"timed out after {seconds:.3g} s{lookup_note(address)}") from None
        finally:
            if response is not None:
                response.close()

    async def send(
        self, address: str, endpoint: str, headers: Mapping[str, str], body: bytes, seconds: float
    ) -> Response:
        """Send a request with the common headers. The caller must ``check`` the response."""
        if not self.is_open:
            raise ConnectError("the client was closed")
        common = {"Accept": self._accept, paths.TIMEOUT_HEADER: f"{seconds * MEMBER_PART:.4f}"}
        if self.cluster_id:
            common[paths.CLUSTER_ID_HEADER] = self.cluster_id
        return await self.connector.request(address, endpoint, {**common, **headers}, body)

    def check(self, address: str, response: Response, body: bytes) -> Answer:
        """Raise the error that a response reports, or else record its cluster information."""
        header = response.headers.get(paths.INFO_HEADER.lower(), "")
        if response.status != HTTPStatus.OK:
            if response.status == HTTPStatus.MISDIRECTED_REQUEST:
                with suppress(ValueError):
                    self._note_foreign(ClusterInfo.parse(header))
            raise _error_of(address, response.status, body)
        if header != self._info_header:
            try:
                info = ClusterInfo.parse(header) if header else ClusterInfo()
            except ValueError as error:
                raise ResponseLostError(f"invalid header {paths.INFO_HEADER}: {error}") from None
            self.cluster_id = self.cluster_id or info.cluster_id
            if info.cluster_id not in ("", self.cluster_id):  # sent before the id was known
                raise ResponseLostError("the response came from another cluster")
            self.info, self._info_header = info, header
            self.era = max(self.era, info.era)
        return Answer(body, _is_frames(response), not header)


def _is_frames(response: Response) -> bool:
    return response.headers.get("content-type", "").startswith(paths.FRAMES_TYPE)


def _check_shape(endpoint: str, response: Response, body: bytes) -> None:
    """Refuse a success that is truncated or not from a member, such as a proxy's own page."""
    if not _is_frames(response) and response.status == HTTPStatus.OK:
        try:
            msgspec.json.decode(body.decode(), type=_SHAPES.get(endpoint, msgspec.Raw))
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise ResponseLostError(f"the response is not from a member: {error}") from None


def _encode(call: Call) -> tuple[dict[str, str], bytes]:
    headers = {}
    if isinstance(call, calls.Submit):
        # Members of earlier versions refuse an unknown field, but ignore an unknown header.
        if call.acked_below > 1:
            headers[paths.ACKED_HEADER] = str(call.acked_below)
        call = msgspec.structs.replace(call, acked_below=0)
    try:
        return headers, msgspec.json.encode(call)
    except (TypeError, ValueError, RecursionError) as error:
        endpoint = paths.ENDPOINT_OF[type(call)]
        raise InvalidChangeError(f"JSON cannot hold this {endpoint}: {error}") from error


def _error_of(address: str, status: int, body: bytes) -> Exception:
    is_too_large = status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE
    try:
        failure = _decode_failure(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        text = f"answered {status}: {printable(body[:200].decode(errors='replace').strip())}"
        if not HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.INTERNAL_SERVER_ERROR:
            return ResponseLostError(text)
        if status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS):
            return ConnectError(text)
        return (InvalidChangeError if is_too_large else ConsensusError)(f"{address} {text}")
    return InvalidChangeError(failure.detail) if is_too_large else calls.error(failure)


def _of_this_call(failure: ConsensusError, was_lost: bool) -> ConsensusError:
    """Narrow a member's error to the attempt that it answers. The member must assume that there
    were earlier attempts; the client knows."""
    if not isinstance(failure, OutcomeUnknownError) or failure.refusal is None:
        return failure
    if isinstance(failure, SessionExpiredError):
        return SessionExpiredError(str(failure)) if was_lost else failure
    return failure.refusal

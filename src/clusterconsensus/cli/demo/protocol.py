"""The demo's protocol: each request and each response is one line of JSON.

All processes run on loopback under one supervisor, so there is no authentication or versioning. If
a response is lost, the request may or may not have taken effect, so ``Connection.ask`` never
retries.
"""

import asyncio
import contextlib
from typing import Self

import msgspec

from clusterconsensus.cli.demo.bank import Book, Transfer

HOST = "127.0.0.1"

MAX_LINE_BYTES = 512 * 1024 * 1024
"""The line length limit, which fits the ledger of a very long run. Longer lines end the
connection."""


class Request(msgspec.Struct, frozen=True, tag=True):
    """Base class of requests to a member."""


class DoTransfer(Request, frozen=True, tag="transfer"):
    """A request to submit a transfer. The response is ``Done``, ``Refused`` or ``Unknown``."""

    transfer: Transfer


class GetStatus(Request, frozen=True, tag="status"):
    """A request for the member's local ``Status``."""

    flush: bool = False
    """Whether a member that acknowledges too early should commit all its queued transfers."""


class GetBook(Request, frozen=True, tag="book"):
    """A request for the bank's state, read linearizably or locally."""

    linearizable: bool


class Bootstrap(Request, frozen=True, tag="found"):
    """A request to create a new cluster. The response is ``Done`` or ``Refused``."""


class Add(Request, frozen=True, tag="add"):
    """A request to add a member. The response is ``Done``, ``Refused`` or ``Unknown``."""

    id: str
    address: str


AnyRequest = DoTransfer | GetStatus | GetBook | Bootstrap | Add


class Response(msgspec.Struct, frozen=True, tag=True):
    """Base class of a member's responses."""


class Done(Response, frozen=True, tag="done"):
    """The request was committed."""

    receipt: str = ""
    """The result of a transfer, if the bank issues receipts."""


class Refused(Response, frozen=True, tag="refused"):
    """The request was not applied and never will be."""

    reason: str


class Unknown(Response, frozen=True, tag="unknown"):
    """The outcome is unknown: the request may have been applied, or may be later."""

    reason: str


class Status(Response, frozen=True, tag="status"):
    """A member's view of itself and the cluster."""

    id: str
    role: str
    ballot: str
    master: str
    last_sequence: int
    commit: int
    applied: int
    members: list[str]
    waiting: int
    """Transfers that this process has acknowledged and is still going to commit. Always 0
    unless members are configured to acknowledge too early."""


class BookResponse(Response, frozen=True, tag="book"):
    """A member's state."""

    book: Book


AnyResponse = Done | Refused | Unknown | Status | BookResponse

_encode = msgspec.json.Encoder().encode
_questions: msgspec.json.Decoder[AnyRequest] = msgspec.json.Decoder(AnyRequest)
_answers: msgspec.json.Decoder[AnyResponse] = msgspec.json.Decoder(AnyResponse)
decode_request = _questions.decode
decode_response = _answers.decode


def line_of(message: AnyRequest | AnyResponse) -> bytes:
    """Encode a message as one line."""
    return _encode(message) + b"\n"


class Connection:
    """A connection to a member, with one request at a time.

    Use ``await Connection.open(port)``, then ``ask``; ``close`` never waits.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, port: int) -> Self:
        """Connect to the member on a loopback port.

        Raises:
            OSError: the connection failed.
        """
        return cls(*await asyncio.open_connection(HOST, port, limit=MAX_LINE_BYTES))

    async def ask(self, request: AnyRequest) -> AnyResponse:
        """Send a request and return the response.

        **Cancellation**: the response is lost, and the connection must be closed.

        Raises:
            OSError: the connection broke; the request's outcome is unknown.
        """
        try:
            self._writer.write(line_of(request))
            line = await self._reader.readline()
            if not line.endswith(b"\n"):
                raise ConnectionResetError("the member has closed the connection")
            return decode_response(line)
        except ValueError as error:  # the line is too long or not a valid response
            raise ConnectionAbortedError(f"invalid response from the member: {error}") from error

    def close(self) -> None:
        """Close the connection."""
        with contextlib.suppress(OSError, RuntimeError):
            self._writer.close()


async def request_once(port: int, request: AnyRequest, timeout: float) -> AnyResponse | None:
    """Send one request on a new connection.

    Arguments:
        port: The member's port.
        question: An idempotent request.
        timeout: Seconds allowed for connecting and for the response.

    Returns:
        The response, or None if the request failed or timed out.
    """
    try:
        async with asyncio.timeout(timeout):
            connection = await Connection.open(port)
            try:
                return await connection.ask(request)
            finally:
                connection.close()
    except OSError, TimeoutError:
        return None

"""Reads the server-sent events of an admin listener."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import AsyncIterator, Mapping
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.errors import ConsensusError
from clusterconsensus.transport import tls
from clusterconsensus.transport.address import reason_to_fail
from clusterconsensus.transport.extras import needs_extra
from clusterconsensus.transport.http.paths import KEEP_ALIVE_SECONDS
from clusterconsensus.transport.resolver import RESOLVER
from clusterconsensus.transport.tls import Tls, names_in

try:
    import aiohttp
    from aiohttp.abc import AbstractResolver, ResolveResult
    from aiohttp.http_exceptions import HttpProcessingError
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

CONNECT_SECONDS = 2.0
MAX_REFUSAL_BYTES = 4096
MAX_EVENT_BYTES = 4 * 1024 * 1024
"""The size limit of one event."""


class _SharedResolver(AbstractResolver):
    """Gives aiohttp the library's name lookups."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        found = await RESOLVER.resolve(asyncio.get_running_loop(), host, port)
        return [
            ResolveResult(hostname=host, host=at[0], port=at[1], family=kind, proto=0, flags=0)
            for kind, at in found.addresses
        ]

    async def close(self) -> None:
        """Do nothing: lookups belong to the process."""


class _MemberConnector(aiohttp.TCPConnector):
    """A connector that accepts only members: clients have valid certificates too."""

    def __init__(self, tls: Tls, context: ssl.SSLContext) -> None:
        context.check_hostname = False  # a member's identity does not depend on its host (I5)
        super().__init__(ssl=context, resolver=_SharedResolver(), use_dns_cache=False)
        self._tls = tls

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> aiohttp.connector.Connection:
        connection = await super().connect(req, traces, timeout)
        transport = connection.transport
        names = names_in(transport.get_extra_info("peercert") if transport else None)
        if self._tls.name_shown(names, "") is None:
            connection.close()
            raise ConnectError("its certificate is not issued to a member")
        return connection


def session_to_members(tls: Tls | None, context: ssl.SSLContext | None) -> aiohttp.ClientSession:
    """Create a session in the running loop. With TLS it connects only to members.

    Arguments:
        tls: Certificates; None for plain HTTP.
        context: The result of an earlier ``tls.client_context()``.
    """
    if tls is None or context is None:
        connector = aiohttp.TCPConnector(resolver=_SharedResolver(), use_dns_cache=False)
        return aiohttp.ClientSession(connector=connector)
    return aiohttp.ClientSession(connector=_MemberConnector(tls, context))


class FollowError(Exception):
    """A stream could not be opened, or broke.

    Arguments:
        refusal: The listener's error, if it refused the request.
    """

    def __init__(self, text: str, refusal: ConsensusError | None = None) -> None:
        super().__init__(text)
        self.refusal = refusal


class ExpiredError(FollowError):
    """The listener's certificate has expired."""


async def follow(
    session: aiohttp.ClientSession, url: str, asked: Mapping[str, str]
) -> AsyncIterator[bytes]:
    """Yield the raw events of a listener's stream until it ends.

    Raises:
        FollowError: the listener is unreachable, refused the request, or timed out.
    """
    limits = aiohttp.ClientTimeout(
        total=None, sock_connect=CONNECT_SECONDS, sock_read=3 * KEEP_ALIVE_SECONDS
    )
    try:
        async with session.get(
            url, params=asked, timeout=limits, allow_redirects=False
        ) as response:
            if response.status != 200:
                raise _refused(response.status, await response.content.read(MAX_REFUSAL_BYTES))
            while True:
                event = await response.content.readuntil(b"\n\n", max_size=MAX_EVENT_BYTES)
                if not event.endswith(b"\n\n"):
                    return
                yield event
    except (aiohttp.ClientError, HttpProcessingError, ConnectError, OSError) as error:
        kind = ExpiredError if tls.has_expired(_cause_of(error)) else FollowError
        raise kind(reason_of(error)) from error


def _refused(status: int, body: bytes) -> FollowError:
    try:
        refusal = calls.error(msgspec.json.decode(body, type=calls.Failure))
    except (msgspec.MsgspecError, UnicodeDecodeError):
        text = body[:200].decode(errors="replace").strip()
        return FollowError(f"answered {status}: {text}")
    return FollowError(str(refusal), refusal)


def _cause_of(error: Exception) -> OSError | None:
    """Return the error that prevented a connection, or None if one was made."""
    return error.os_error if isinstance(error, aiohttp.ClientConnectorError) else None


def reason_of(error: Exception) -> str:
    """Describe briefly why a request failed."""
    if isinstance(error, aiohttp.ServerDisconnectedError) or (
        isinstance(error, aiohttp.ClientOSError) and error.errno == errno.ECONNRESET
    ):  # either occurs when a listener closes a connection with an unread request
        return "closed the connection without a response: it wants TLS, or another certificate"
    if isinstance(error, aiohttp.ClientResponseError) and "Bad status line" in error.message:
        return "does not speak HTTP: is this the port for members instead of the admin listener?"
    cause = _cause_of(error)
    if isinstance(cause, ssl.SSLError):
        return f"the TLS handshake failed: {tls.reason_of(cause)}"
    return reason_to_fail(cause or error)

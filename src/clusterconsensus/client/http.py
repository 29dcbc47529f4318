"""Asks members over HTTP; ``failover`` tells whom, and what the answers amount to."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from http import HTTPStatus
from io import BytesIO
from typing import Any

import msgspec

from clusterconsensus import calls
from clusterconsensus.calls import Failure
from clusterconsensus.client.failover import ConnectError, Failover
from clusterconsensus.client.failover import ResponseLostError as _LostError
from clusterconsensus.errors import ConsensusError, InvalidChangeError
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.http import needs_extra
from clusterconsensus.transport.http.paths import ACKED_HEADER, TIMEOUT_HEADER, path_of
from clusterconsensus.transport.tls import Tls, names_in

try:
    import aiohttp
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

CONNECT_SECONDS = 2.0
MEMBER_PART = 0.9
"""Of the time that is left for an answer, the member may use so much to find it."""
LARGE_BYTES = 1024 * 1024
"""A longer body is sent piece by piece, so that the event loop is not held up."""

_failure = msgspec.json.Decoder(Failure)


class _MemberConnector(aiohttp.TCPConnector):
    """Connects to members only: a client of the cluster has a good certificate, too."""

    def __init__(self, tls: Tls, context: ssl.SSLContext) -> None:
        context.check_hostname = False  # a member is who it is wherever it runs (I5)
        super().__init__(ssl=context)
        self._tls = tls

    async def connect(
        self, req: aiohttp.ClientRequest, traces: list[Any], timeout: aiohttp.ClientTimeout
    ) -> aiohttp.connector.Connection:
        connection = await super().connect(req, traces, timeout)
        transport = connection.transport
        names = names_in(transport.get_extra_info("peercert") if transport else None)
        if self._tls.name_shown(names, "") is None:
            connection.close()
            raise ConnectError("its certificate speaks for no member")
        return connection


def session_to_members(tls: Tls | None, context: ssl.SSLContext | None) -> aiohttp.ClientSession:
    """A session in the running loop; with TLS it speaks to nobody but members.

    Arguments:
        tls: Certificates; None for plain HTTP.
        context: What ``tls.client_context()`` gave, when the files were first looked at.
    """
    if tls is None or context is None:
        return aiohttp.ClientSession()
    return aiohttp.ClientSession(connector=_MemberConnector(tls, context))


class HttpClient(Failover):
    """Knows some members of a cluster, and asks whichever answers over HTTP.

    Arguments:
        addresses: ``"host:port"`` of each.
        cluster: The cluster's name.
        tls: Certificates; None for plain HTTP.

    Raises:
        SettingsError: there is no address.
        TransportError: an address or a file of ``tls`` cannot be used.
    """

    def __init__(self, addresses: Sequence[str], cluster: str, tls: Tls | None) -> None:
        super().__init__(addresses, cluster)
        for address in addresses:
            parse_address(address)
        self._tls = tls
        self._context = None if tls is None else tls.client_context()
        self._http: aiohttp.ClientSession | None = None

    @property
    def is_open(self) -> bool:
        return self._http is not None

    def open(self) -> None:
        self._http = session_to_members(self._tls, self._context)

    async def aclose(self) -> None:
        http, self._http = self._http, None
        if http is not None:
            await http.close()

    def _expired(self) -> str:
        return "" if self._tls is None else self._tls.expired()

    async def _post(
        self, address: str, verb: str, body: bytes, seconds: float, acked_below: int = 0
    ) -> bytes:
        if self._http is None:
            raise ConnectError("the client was closed")
        scheme = "http" if self._tls is None else "https"
        try:
            async with self._http.post(
                f"{scheme}://{address}{path_of(self._cluster, verb)}",
                data=BytesIO(body) if len(body) > LARGE_BYTES else body,
                headers={
                    "Content-Type": "application/json",
                    TIMEOUT_HEADER: f"{seconds * MEMBER_PART:.4f}",
                    **({ACKED_HEADER: str(acked_below)} if acked_below > 1 else {}),
                },
                timeout=aiohttp.ClientTimeout(total=seconds, sock_connect=CONNECT_SECONDS),
                allow_redirects=False,
            ) as response:
                content = await response.read()
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise ConnectError(f"{error}{self._expired()}") from error
        except (aiohttp.ClientError, OSError) as error:
            reason = str(error) or type(error).__name__
            raise _LostError(f"{reason}{self._expired()}") from error
        if response.status == 200:
            return content
        try:
            told = _failure.decode(content)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            said = f"answered {response.status}: {content[:200].decode(errors='replace').strip()}"
            if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
                raise InvalidChangeError(f"{address} {said}") from None
            if response.status < 500:
                raise ConsensusError(f"{address} {said}") from None
            raise _LostError(said) from None
        if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            raise InvalidChangeError(told.detail)
        raise calls.error(told)

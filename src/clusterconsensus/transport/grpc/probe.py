"""Liveness and identity checks using a short-lived TCP connection.

gRPC describes connection failures only in free text, and retries on its own. But a dead process
must be reported, while a network timeout must not. A plain connection, which is refused immediately
if the process is down, is therefore tried before gRPC connects and after it loses a connection.

gRPC also hides the names in the server's certificate from the client, so with TLS the probe reads
them.
"""

import asyncio
import ssl
from typing import NamedTuple

from clusterconsensus.errors import TransportError
from clusterconsensus.transport.address import connect, format_address, parse_address
from clusterconsensus.transport.sockets import open_transport
from clusterconsensus.transport.tls import names_in

PROBE_SECONDS = 2.0
"""How long a probe waits for a name's first lookup, and for the TLS handshake."""
RETRY_DELAYS_SECONDS = (0.0, 0.02, 0.1, 0.5)
"""The delays before successive probes of a process that may have exited."""


class ProbeResult(NamedTuple):
    """The result of a successful probe."""

    target: str
    """The resolved address in gRPC's syntax, such as ``ipv4:HOST:PORT``."""
    names: frozenset[str]
    """The DNS names in the peer's certificate; empty without TLS."""


async def probe(
    loop: asyncio.AbstractEventLoop, address: str, context: ssl.SSLContext | None = None
) -> ProbeResult:
    """Connect to an address, and return the resolved target and the names in its certificate.

    Arguments:
        context: The TLS client context, or None for plain text.

    Raises:
        ConnectionError: nothing is listening.
        ssl.SSLError: the peer does not use TLS, or a certificate was rejected.
        OSError: the probe timed out, or the host is unknown or unreachable.
        TransportError: the address is invalid.
    """
    with await connect(loop, *parse_address(address), PROBE_SECONDS) as sock:
        async with asyncio.timeout(PROBE_SECONDS):
            host, port = sock.getpeername()[:2]
            target = f"{'ipv6' if ':' in host else 'ipv4'}:{format_address(host, port)}"
            if context is None:
                return ProbeResult(target, frozenset())
            transport = await open_transport(
                loop.create_connection, asyncio.Protocol(), sock, ssl=context, server_hostname=""
            )
            try:
                return ProbeResult(target, names_in(transport.get_extra_info("peercert")))
            finally:
                transport.abort()


async def is_gone(loop: asyncio.AbstractEventLoop, address: str) -> bool:
    """Return whether an address refuses connections, which means that its process is down.

    A dying process closes its sockets one by one, so a successful probe is repeated a few times.
    """
    for seconds in RETRY_DELAYS_SECONDS:
        await asyncio.sleep(seconds)
        try:
            await probe(loop, address)
        except (OSError, TransportError, UnicodeError) as error:
            return isinstance(error, ConnectionError)
    return False

"""Determines whether a server that closes plain connections without a response uses TLS.

A proxy whose member is down closes them in the same way.
"""

import asyncio
import ssl
from contextlib import suppress

from clusterconsensus.transport.address import connect, parse_address
from clusterconsensus.transport.frames import TLS_PROBE_START

PROBE_SECONDS = 2.0
_RECORD_TYPES = (b"\x15", b"\x16")
"""The first byte of a TLS alert and of a handshake message."""


async def uses_tls(loop: asyncio.AbstractEventLoop, address: str) -> bool:
    """Return whether a server responds to the start of a TLS handshake, which is not continued."""
    hello = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    probe = TLS_PROBE_START + hello.read()[len(TLS_PROBE_START) :]
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            with await connect(loop, *parse_address(address)) as sock:
                await loop.sock_sendall(sock, probe)
                return await loop.sock_recv(sock, 1) in _RECORD_TYPES
    except OSError:
        return False

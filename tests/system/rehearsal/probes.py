"""Probes of a host's admin listeners. They run on the load balancer's host."""

import asyncio
import contextlib
import json
import ssl
from collections.abc import AsyncIterator
from typing import Any

from tests.system.rehearsal.commands import StepError
from tests.system.rehearsal.host import Host
from tests.system.rehearsal.plan import PATIENCE_SECONDS


async def is_ready(host: Host, port: int) -> bool:
    """Return whether a member has caught up."""
    async with _connection(host, port) as (reader, writer):
        writer.write(f"GET /readyz HTTP/1.1\r\nHost: {host.address(port)}\r\n\r\n".encode())
        return (await reader.readline()).startswith(b"HTTP/1.1 200")


async def status(host: Host, port: int) -> dict[str, Any]:
    """Return a member's own status."""
    async with _connection(host, port) as (reader, writer):
        writer.write(f"GET /status HTTP/1.0\r\nHost: {host.address(port)}\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    if head.split()[1:2] != [b"200"]:
        raise StepError(f"{host.address(port)}/status: {head[:12]!r} {body[:300]!r}")
    if not (members := json.loads(body)):
        raise StepError(f"{host.address(port)}/status: the member has not started yet")
    [member] = members
    return member


async def is_renewed(host: Host, port: int) -> bool:
    """Return whether a listener presents the certificate that is in its host's file."""
    certificate = ssl.PEM_cert_to_DER_cert((host.etc / f"member-{host.name}.pem").read_text())
    async with _connection(host, port) as (_, writer):
        return writer.get_extra_info("ssl_object").getpeercert(binary_form=True) == certificate


@contextlib.asynccontextmanager
async def _connection(
    host: Host, port: int
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    context = ssl.create_default_context(cafile=host.etc / "authority.pem")
    context.load_cert_chain(host.etc / "client-app.pem", host.etc / "client-app.key")
    context.check_hostname = False
    address = host.address(port)
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            reader, writer = await asyncio.open_connection(*address.split(":"), ssl=context)
            with contextlib.closing(writer):
                yield reader, writer
    except OSError as error:
        raise StepError(f"{address}: {error!r}") from None

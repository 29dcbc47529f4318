"""What a page in a browser may ask: nothing that changes anything, on whatever path.

A page from anywhere can make the browser that shows it send requests to this host, even with the
certificate that its user has installed. Two things give it away:

- ``Origin``: browsers put it into whatever a page sends but for a mere ``GET``, whose answer they
  then keep from the page.
- ``Host``: the owner of a name can point it at the loopback interface of whoever shows the page,
  and then both are one origin to the browser. So a plain listener there answers only who asks for
  it by a name that leads there everywhere.

Neither members nor other programs send an ``Origin`` by themselves.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from clusterconsensus import calls
from clusterconsensus.errors import DeniedError
from clusterconsensus.printable import printable
from clusterconsensus.transport.extras import needs_extra

try:
    from starlette.responses import Response
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Receive, Scope, Send

Headers = Iterable[tuple[bytes, bytes]]


def demand_no_page(method: str, headers: Headers) -> None:
    """Let pass what no page has sent, and what does no harm.

    Raises:
        DeniedError: a page has sent it.
    """
    if method not in ("GET", "HEAD") and any(name == b"origin" for name, _ in headers):
        raise DeniedError("a browser sends this on behalf of a page, which may not ask")


def is_loopback(host: str) -> bool:
    """Whether a host's name or address leads to the loopback interface everywhere."""
    name = host.lower().removesuffix(".")
    if name == "localhost" or name.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def only_by_own_name(app: ASGIApp) -> ASGIApp:
    """An application that answers only requests for the loopback interface."""

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            for host in hosts_in(scope["headers"]):
                if not is_loopback(host):
                    shown = printable(host, 100)
                    denied = DeniedError(
                        f"this is a listener on the loopback interface, not {shown!r}"
                    )
                    told = msgspec.json.encode(calls.failure(denied))
                    response = Response(told, 403, media_type="application/json")
                    await response(scope, receive, send)
                    return
        await app(scope, receive, send)

    return guarded


def hosts_in(headers: Headers) -> list[str]:
    """Which hosts a request is for, without their ports: one, or none from an old program."""
    found = []
    for name, value in headers:
        if name == b"host":
            text = value.decode("latin-1").strip()
            is_ipv6 = text.startswith("[")
            found.append(text[1:].partition("]")[0] if is_ipv6 else text.partition(":")[0])
    return found

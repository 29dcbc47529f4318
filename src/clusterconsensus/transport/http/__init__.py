"""HTTP and JSON between members: messages that a person can read and send with ``curl``.

``HttpTransport`` needs the extra ``http`` and is imported on first use. ``transport.paths`` has the
paths and headers of the client protocol; the server is in ``transport.asgi``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from clusterconsensus.transport.http.transport import HttpTransport

__all__ = ["HttpTransport"]


def __getattr__(name: str) -> type[HttpTransport]:
    if name != "HttpTransport":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from clusterconsensus.transport.http import transport

    return transport.HttpTransport

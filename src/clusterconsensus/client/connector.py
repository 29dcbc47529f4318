"""The I/O interface of a client. ``client.http`` implements it, and so does the simulator."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol


class ConnectError(Exception):
    """A request was not sent."""


class ResponseLostError(Exception):
    """A request was sent, and no response reported its outcome."""


class Response(Protocol):
    """The response to one request. Its owner must close it."""

    status: int
    headers: dict[str, str]
    """With names in lower case. Like ``status``, valid once ``read`` has returned."""

    async def read(self) -> bytes:
        """Return the next chunk of the body, or ``b""`` at its end.

        Raises:
            ResponseLostError: the connection broke.
        """

    def close(self) -> None:
        """Release the connection, and drop it if the response is incomplete."""


class Connector(Protocol):
    """Sends requests to the members of one cluster. Callers limit the time by cancellation."""

    async def request(
        self, address: str, endpoint: str, headers: Mapping[str, str], body: bytes
    ) -> Response:
        """Send a request, without waiting for the response. If cancelled, nothing was sent.

        Raises:
            ConnectError: the member is unreachable.
        """

    async def aclose(self) -> None:
        """Close all connections. Requests in flight fail."""

"""The I/O interface of a client. ``client.http`` implements it, and so does the simulator."""

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from clusterconsensus.transport.resolver import Addresses


class ConnectError(Exception):
    """A request did not reach a member."""


class ResponseLostError(Exception):
    """A request was sent, and no response reported its outcome."""


class NotMemberError(Exception):
    """Something other than a member responded.

    Arguments:
        is_temporary: Whether the response is that of a proxy whose member is busy or unreachable.
    """

    def __init__(self, text: str, *, is_temporary: bool = False) -> None:
        super().__init__(text)
        self.is_temporary = is_temporary


class ForeignRefusalError(NotMemberError, ConnectError):
    """Another server refused or redirected a request."""


class ForeignResponseError(NotMemberError, ResponseLostError):
    """Another server responded, which may have passed the request on to a member."""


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


@runtime_checkable
class NetworkConnector(Connector, Protocol):
    """A connector for real hosts. It also accepts the resolved addresses of ``client.names``."""

    def has_name(self, address: str) -> bool:
        """Return whether an address has a host name, instead of a numeric host or a path."""

    async def look_up(self, address: str) -> Addresses:
        """Resolve an address that has a host name.

        Raises:
            ConnectError: the name has no known address.
        """

    def drop_idle(self, address: str, keep: int = 0) -> None:
        """Close the idle connections to an address, except the ``keep`` most recently used."""

    def drop_abandoned(self) -> None:
        """End the handshakes that continue without a caller."""

    def retire(self, address: str) -> None:
        """Close the open connections to an address, each as soon as it is idle."""

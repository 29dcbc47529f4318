"""The TCP transport: many clusters over one listening socket and one connection pair per address.

Each side dials its own connection for sending, so messages flow in one direction and only control
responses flow back. This avoids deciding which side dials, or which of two simultaneous connections
survives, and each side detects the other's exit on two sockets. Frames add the message boundaries
that TCP lacks.

- ``outgoing``: outgoing connections, managed by ``transport.peer``;
- ``incoming``: the listener, which validates and limits incoming connections;
- ``transport.frames``: the wire format.

Nothing runs before the first ``attach`` or after the last ``detach``. A transport belongs to the
event loop in which it is attached, and is not thread-safe. No network input can raise an exception
outside this package.

With ``tls``, both sides authenticate before any data is sent. A connection may serve several
members, so both sides also check each *channel*: the listener refuses it if the dialer's
certificate was not issued to the sender, and the dialer does not open it if the listener's
certificate was not issued to the recipient. Without TLS, the checksums protect against accidental
corruption but not against attackers.
"""

from clusterconsensus.transport.tcp.transport import TcpTransport

__all__ = ["TcpTransport"]

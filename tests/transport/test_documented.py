"""The page of limits documents the actual limits of the listeners."""

from clusterconsensus import calls
from clusterconsensus.admin import listener as admin
from clusterconsensus.store.member.service import MAX_UNSENT_ENTRIES
from clusterconsensus.transport import frames
from clusterconsensus.transport.asgi import admission, client_api, connection, handshakes, listener
from clusterconsensus.transport.grpc import batches, server, unary, unread
from clusterconsensus.transport.grpc import client_service as grpc_clients
from clusterconsensus.transport.grpc import incoming as grpc_incoming
from clusterconsensus.transport.http import bodies
from clusterconsensus.transport.tcp import incoming
from tests.support.documents import passage

PARTS = {4: "a quarter"}
TIMES = {3: "three times"}
KIB, MIB = 1024, 1024 * 1024


def test_documented_limits_match_constants() -> None:
    size = "`max_message_bytes`"
    asking = f"{admission.RESERVED_ONE_IN - 1} of {admission.RESERVED_ONE_IN} connections"
    control = f"{frames.MAX_CONTROL_BYTES // KIB} KiB a message, {incoming.HANDSHAKE_SECONDS:g} s"
    head = f"{connection.MAX_HEAD_BYTES // KIB} KiB, {connection.HEAD_SECONDS:g} s"
    pace = f"{connection.SLOWEST_BYTES_PER_SECOND // KIB} KiB a second"
    arrival = f"at {pace}, and at most {connection.BODY_SECONDS:g} s"
    expected = {
        "connections": (
            f"{incoming.MAX_CONNECTIONS:,}, per host {incoming.MAX_CONNECTIONS_PER_HOST}",
            f"`max_connections`, at `Admin` at least {listener.MAX_CONNECTIONS:,}",
            "`max_connections`",
        ),
        "connections, as a share of the open file limit": (
            "half",
            f"half, `Admin` {PARTS[listener.PART_OF_FILES]}",
            "half",
        ),
        "connections in the TLS handshake": (
            f"{incoming.MAX_UNIDENTIFIED}",
            f"{handshakes.MAX_HANDSHAKES}",
            "",
        ),
        "handshake timeout": (
            f"{incoming.HANDSHAKE_SECONDS:g} s",
            f"{listener.HANDSHAKE_SECONDS:g} s",
            f"{server.HANDSHAKE_SECONDS} s",
        ),
        "data and time before the sender is identified": (
            control,
            head,
            f"{grpc_incoming.HANDSHAKE_SECONDS:g} s",
        ),
        "size of a member's message": (
            size,
            f"{TIMES[bodies.GROWTH]} that, as JSON",
            f"{TIMES[batches.GROWTH]} that",
        ),
        "size of a client's request": (
            "",
            f"{size}, at `Admin` {client_api.MAX_BODY_BYTES // MIB} MiB",
            f"{TIMES[batches.GROWTH]} {size}",
        ),
        "time to receive a request": ("", arrival, f"{unary.ARRIVAL_SECONDS:g} s"),
        "lists and objects in a call": ("", *(f"{calls.MAX_NESTED:,}",) * 2),
        "fields of objects in a call": ("", *(f"{calls.MAX_FIELDS:,}",) * 2),
        "changes in a call": (
            "",
            "`max_pending_changes`",
            f"`max_pending_changes`, and {grpc_clients.MAX_CHANGES:,}",
        ),
        "unread responses of all clients": (
            "",
            f"{admission.MAX_UNREAD_BYTES // MIB} MiB",
            f"{unread.MAX_BYTES // MIB} MiB, "
            f"per connection {unread.MAX_CONNECTION_BYTES // MIB} MiB",
        ),
        "keys in a store's unread responses": ("", *(f"{MAX_UNSENT_ENTRIES:,}",) * 2),
        "clients": ("", asking, ""),
        "concurrent client calls": ("", "", f"{grpc_clients.MAX_CALLS:,}"),
        "concurrent member calls": ("", "", f"{grpc_incoming.MAX_CALLS:,}"),
        "clusters on one connection": (
            f"{incoming.MAX_CHANNELS:,}",
            "",
            f"{grpc_incoming.MAX_CLUSTERS:,}",
        ),
        "idle timeout": ("", f"{listener.IDLE_SECONDS} s", f"{server.IDLE_SECONDS} s"),
        "one unread response": (
            f"{incoming.MAX_REPLY_BYTES // KIB} KiB",
            f"{connection.UNREAD_SECONDS:g} s",
            "",
        ),
        "viewers of the page and of `top`": ("", f"{admin.MAX_WATCHING}", ""),
    }
    lines = passage("connection-limits").splitlines()[2:]
    found = {}
    for line in lines:
        name, *cells = (cell.strip() for cell in line.strip().strip("|").split("|"))
        found[name] = tuple(cells)
    assert found == expected

"""A client's end of a line tells a request that was not sent from one whose outcome is unknown."""

import asyncio
import socket
from unittest.mock import AsyncMock, Mock

import pytest

from clusterconsensus.store import line
from clusterconsensus.store.caller.remote import line_connections
from clusterconsensus.store.caller.remote.line_connections import LoopLine, ThreadLine
from clusterconsensus.store.model.operations import Range
from tests.store.virtual import started
from tests.store_client.rig import simulate

READ = line.Read("id", 1, [Range(b"key")], False)
TOO_LARGE = line.Read("id", 1, [Range(bytes(line.MAX_REQUEST_BYTES))], False)
ENDLESS = line.HEAD.pack(line.MAX_RESPONSE_BYTES + 1, 1)


def connect(connection, unsent_bytes=0):
    transport = Mock(is_closing=bool, get_write_buffer_size=lambda: unsent_bytes)
    transport.abort = lambda: connection.connection_lost(None)
    connection.connection_made(transport)
    return transport


@pytest.mark.parametrize("fault", ["close", "endless response", "frozen member"])
def test_fault_ends_a_request_at_once_and_the_next_connection_works(fault):
    async def main(rig):
        connection = LoopLine(AsyncMock())
        connect(connection, line.MAX_RESPONSE_BYTES + (fault == "frozen member"))
        asking = await started(connection.ask(READ, 60))
        if fault == "close":
            await connection.aclose()
        if fault == "endless response":
            connection.data_received(ENDLESS)
        assert (await asking, await connection.ask(READ, 60)) == (line.UNKNOWN, line.REFUSED)
        transport = connect(connection)
        asking = await started(connection.ask(READ, 60))
        for byte in transport.write.call_args.args[0]:  # an echo
            connection.data_received(bytes([byte]))
        assert await asking == line.encode(READ)
        assert (await connection.ask(TOO_LARGE, 60), connection.is_ready()) == (line.REFUSED, True)
        transport.is_closing = lambda: True
        assert (await connection.ask(READ, 60), connection.is_ready()) == (line.REFUSED, False)
        assert rig.world.now < 1

    simulate(main)


def test_loop_connects_once_at_a_time_with_pauses_until_it_is_closed():
    async def main(rig):
        async def refuse(protocol):
            attempts.append(round(rig.world.now))
            await asyncio.sleep(1)
            raise ConnectionRefusedError

        connection, attempts = LoopLine(refuse), []
        for _ in range(44):
            assert not connection.is_ready()
            await asyncio.sleep(0.1)
        await connection.aclose()
        assert (attempts, round(rig.world.now)) == ([0, 2, 4], 4)

    simulate(main)


def test_thread_connects_with_pauses_and_raises_the_errors_of_signal_handlers(monkeypatch):
    failures = [OSError("no number"), TimeoutError(110, "alarm"), FileNotFoundError(2, "no line")]
    monkeypatch.setattr(line_connections, "_connect", Mock(side_effect=[*failures, Mock()]))
    monkeypatch.setattr(line_connections, "time", Mock(monotonic=lambda: now))
    connection, now = ThreadLine("path"), 0
    for text in ("no number", "alarm"):
        with pytest.raises(OSError, match=text):
            connection.is_ready()
    for now in (0, 0.9, 1, 9):
        assert connection.is_ready() == (now >= 1)


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (lambda member: member.close(), line.REFUSED),
        (lambda member: member.shutdown(socket.SHUT_WR), line.UNKNOWN),
        (lambda member: member.send(ENDLESS), line.UNKNOWN),
    ],
    ids=["closed before", "closed afterwards", "endless response"],
)
def test_thread_does_not_wait_on_a_broken_connection_or_use_it_again(fault, expected, monkeypatch):
    own, member = socket.socketpair()
    monkeypatch.setattr(line_connections, "_connect", lambda path: own)
    monkeypatch.setattr(line_connections, "RECONNECT_SECONDS", 3600)
    with own, member:
        connection = ThreadLine("path")
        assert connection.is_ready()
        fault(member)
        found = [asyncio.run(connection.ask(each, 3600)) for each in (TOO_LARGE, READ, READ)]
        assert (found, connection.is_ready()) == ([line.REFUSED, expected, line.REFUSED], False)

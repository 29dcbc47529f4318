"""A request on a line waits longer while its response keeps arriving."""

import asyncio
import socket
from unittest.mock import Mock

import pytest

from clusterconsensus.store import line
from clusterconsensus.store.client import line_connections
from clusterconsensus.store.client.line_connections import LoopConnection, ThreadConnection
from clusterconsensus.store.model.operations import Range
from tests.store.client.rig import simulate

READ = line.Read("id", 1, [Range(b"key")], False)


@pytest.mark.parametrize(("parts", "seconds"), [(4, 2.5), (12, 5)], ids=["stalls", "too slow"])
def test_parts_of_a_response_renew_the_wait_up_to_a_limit(parts, seconds):
    async def main(rig):
        connection = LoopConnection("a")
        connection.connection_made(Mock(is_closing=bool, get_write_buffer_size=int))
        for index, byte in enumerate(line.frame(1, READ)[:parts]):
            loop = asyncio.get_running_loop()
            loop.call_later(index / 2, connection.data_received, bytes([byte]))
        assert await connection.ask(READ, 1, 5) == line.UNKNOWN
        assert connection.waited_seconds == pytest.approx(seconds, abs=0.01)

    simulate(main)


@pytest.mark.parametrize("max_seconds", [5, 1000])
def test_parts_of_a_response_renew_the_wait_of_a_thread(max_seconds, monkeypatch):
    def poll(milliseconds):
        """Deliver one byte every half second."""
        nonlocal now
        now += min(0.5, milliseconds / 1000)
        return milliseconds >= 500 and member.send(bytes([unsent.pop(0)]))

    now, unsent = 0.0, bytearray(line.frame(0, READ))
    monkeypatch.setattr(line_connections, "time", Mock(monotonic=lambda: now))
    own, member = socket.socketpair()
    with own, member:
        connection = ThreadConnection("a", own)
        connection._readable = Mock(poll=poll)
        response = asyncio.run(connection.ask(READ, 1, max_seconds))
    assert response == (line.UNKNOWN if max_seconds == 5 else line.encode(READ))
    assert now == min(max_seconds, len(line.frame(0, READ)) / 2)

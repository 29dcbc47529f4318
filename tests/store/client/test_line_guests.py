"""A thread's request on the event loop's line. A wait of zero seconds needs no real thread."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus.store import line
from clusterconsensus.store.client import line_connections
from clusterconsensus.store.client.line_connections import LoopConnection
from clusterconsensus.store.model.operations import Range
from tests.store.client.rig import simulate
from tests.store.virtual import started

READ = line.Read("id", 1, [Range(b"key")], False)


def connect():
    connection = LoopConnection("a")
    transport = Mock(is_closing=bool, get_write_buffer_size=int)
    connection.connection_made(transport)
    return connection, transport


async def send(connection):
    request = await connection.new_guest().ask(READ, 0)
    await asyncio.sleep(0)
    return request


def test_retired_line_serves_its_guests_and_refuses_new_ones():
    async def main(rig):
        connection, transport = connect()
        request = await send(connection)
        assert connection.is_overdue
        connection.retire()
        assert (await send(connection)).body.result() == line.REFUSED
        assert (transport.write.call_count, transport.abort.called) == (1, False)
        connection.data_received(line.frame(1 | line.FROM_FOLLOWER, READ))
        assert (request.body.result(), request.is_at_follower) == (line.encode(READ), True)
        assert transport.abort.called

    simulate(main)


def test_interrupted_guest_does_not_keep_a_retired_line_open():
    async def main(rig):
        connection, transport = connect()
        await send(connection)
        connection.retire()
        await asyncio.sleep(line.MAX_SECONDS + 1)
        assert transport.abort.called

    simulate(main)


def test_late_guest_keeps_a_retired_line_open_and_reports_progress():
    async def main(rig):
        connection, transport = connect()
        request = await send(connection)
        waiting = await started(request.response(on_progress := Mock()))
        connection.retire()
        await asyncio.sleep(line.MAX_SECONDS + 1)
        frame = line.frame(1, READ)
        connection.data_received(frame[:-1])
        assert (on_progress.called, transport.abort.called) == (True, False)
        connection.data_received(frame[-1:])
        assert await waiting == line.encode(READ)
        request.close()
        assert transport.abort.called

    simulate(main)


def test_broken_line_wakes_its_guest_with_an_unknown_outcome():
    async def main():
        connection, transport = connect()
        transport.write = lambda _: connection.connection_lost(None)
        asking = connection.new_guest().ask(READ, 60)
        assert await asyncio.to_thread(asyncio.run, asking) == line.UNKNOWN

    asyncio.run(main())


def test_response_just_after_the_wait_leaves_the_line_in_use(monkeypatch):
    async def main(rig):
        connection, transport = connect()
        transport.write = connection.data_received
        request = await send(connection)
        request.close()
        assert request.waited_seconds == 2
        assert (connection.is_usable(), connection.is_overdue) == (True, False)

    monkeypatch.setattr(line_connections, "time", Mock(monotonic=Mock(side_effect=[5, 7])))
    simulate(main)


@pytest.mark.parametrize("has_response", [True, False])
def test_cancelled_guest_does_not_keep_a_retired_line_open(has_response):
    async def main(rig):
        connection, transport = connect()
        request = await send(connection)
        (await started(request.response(Mock()))).cancel()
        if has_response:
            connection.data_received(line.frame(1, READ))
        request.close()
        connection.retire()
        assert transport.abort.called

    simulate(main)

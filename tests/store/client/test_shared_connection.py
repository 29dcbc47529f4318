"""Threads that share a line each get their own response, and cannot block each other."""

import asyncio
import socket
from contextlib import closing
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from clusterconsensus.store import line
from clusterconsensus.store.client import line_connections
from clusterconsensus.store.client.shared_connection import SharedConnection
from clusterconsensus.store.model.operations import Range
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, until
from tests.sync.interruptions import interrupt_everywhere

READ = line.Read("id", 1, [Range(b"key")], False)


@pytest.fixture
def sockets():
    own, member = socket.socketpair()
    with own, member:
        own.setblocking(False)
        yield own, member


@pytest.fixture
def member(sockets):
    return sockets[1]


@pytest.fixture
def connection(sockets):
    return SharedConnection("a", sockets[0])


def ask(connection, seconds=10 * PATIENCE, request=READ):
    with pytest.raises(StopIteration) as end:
        connection.ask(request, seconds).send(None)
    return end.value.value


def response(id, body=b"body"):
    return line.HEAD.pack(len(body), id) + body


def waiting_threads(connection, count):
    """Start requests with the ids from 1 on. The first thread is the reader."""
    threads = []
    for _ in range(count):
        threads.append(Background(lambda: ask(connection)))
        until(lambda: len(connection._waiting) == len(threads) and connection._roles)
    return threads


@pytest.mark.parametrize("order", [(1, 2, 3), (3, 2, 1), (2, 1, 3)])
def test_each_thread_gets_its_response_in_any_order(connection, member, order):
    threads = waiting_threads(connection, 3)
    for id in order:
        member.send(response(id | line.FROM_FOLLOWER * (id == 2), b"%d" % id))
        assert threads[id - 1].outcome() == b"%d" % id
        assert connection.is_at_follower == (id == 2)
    assert connection.is_usable()
    assert connection._inboxes == connection._waiting == connection._roles == {}


@pytest.mark.parametrize("fault", ["end", "reset", "endless response", "abort"])
def test_fault_ends_all_requests_as_unknown_and_refuses_later_ones(connection, member, fault):
    threads = waiting_threads(connection, 2)
    {
        "end": lambda: member.shutdown(socket.SHUT_WR),
        "reset": member.close,
        "endless response": lambda: member.send(line.HEAD.pack(line.MAX_RESPONSE_BYTES + 1, 1)),
        "abort": connection.abort,
    }[fault]()
    assert [each.outcome() for each in threads] == [line.UNKNOWN] * 2
    assert (connection.is_usable(), ask(connection)) == (False, line.REFUSED)


def test_line_that_the_member_closed_while_it_was_unused_is_not_usable(connection, member):
    member.close()
    assert not connection.is_usable()


def test_idle_line_is_not_usable_until_it_responds(connection, member):
    connection._received_at -= line_connections.IDLE_SECONDS
    assert not connection.is_usable()
    member.send(response(1))
    assert (ask(connection), connection.is_usable()) == (b"body", True)


def test_timeout_of_one_request_leaves_the_others_open(connection, member):
    [thread] = waiting_threads(connection, 1)
    ask(connection, 0.01).close()
    waited_seconds = connection.waited_seconds
    assert (connection.is_overdue, list(connection._inboxes)) == (True, [1])
    connection.retire()
    member.send(response(2, b"late") + response(1))
    assert (thread.outcome(), connection.is_overdue) == (b"body", False)
    assert 0.005 < waited_seconds == connection.waited_seconds < PATIENCE


def test_event_loop_reads_the_rest_of_a_late_response(connection, member):
    member.send(response(1)[:-1])
    request = ask(connection, 0)
    assert (request.is_arriving(), connection.is_overdue) == (True, False)
    assert not ask(connection, 0).is_arriving()
    on_progress = Mock(side_effect=lambda: member.send(response(1)[-1:]))
    assert asyncio.run(request.response(on_progress)) == b"body"
    assert on_progress.call_count == 1


def test_line_ends_after_a_response_that_has_made_another_late(connection, member):
    member.send(response(1)[:-2])
    arriving = ask(connection, 0)
    assert connection.is_usable()
    queued = ask(connection, 0)
    member.send(response(1)[-2:-1])
    assert not connection.is_usable()
    member.send(response(1)[-1:])
    found = [asyncio.run(each.response(Mock())) for each in (arriving, queued)]
    assert found == [b"body", line.UNKNOWN]


def test_request_is_refused_if_it_is_too_large_or_another_thread_stalls(connection):
    too_large = line.Read("id", 1, [Range(bytes(line.MAX_REQUEST_BYTES))], False)
    assert ask(connection, request=too_large) == line.REFUSED
    with connection._transfer_lock:
        assert ask(connection, 0.01) == line.REFUSED
    assert (connection._inboxes, connection._unsent) == ({}, b"")


def test_requests_that_exceed_the_buffer_of_the_socket_arrive_in_order(connection, member):
    connection._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    large = line.Read("id", 1, [Range(bytes(60_000))], False)
    for _ in range(2):
        ask(connection, 0, large).close()
    thread = Background(lambda: ask(connection, request=large))
    frames = b"".join(line.frame(id, large) for id in (1, 2, 3))
    assert member.recv(len(frames), socket.MSG_WAITALL) == frames
    member.send(response(3))
    assert thread.outcome() == b"body"


@pytest.mark.parametrize("kind", [TimeoutError, RuntimeError])
def test_interrupted_thread_leaves_the_line_intact_or_closed(kind):
    def connect():
        own, member = socket.socketpair()
        own.setblocking(False)
        member.send(response(1) + response(2, b"other"))
        connection = SharedConnection("a", own)
        other = connection._inboxes.setdefault(2, SimpleQueue())
        return connection, member, other, connection.ask(READ, PATIENCE)

    def action():
        list(asking.__await__())

    connection, member, other, asking = connect()
    completed = 0
    for error in interrupt_everywhere(action, kind):
        completed += error is None
        with connection._socket, member, closing(asking):
            assert connection._roles == connection._waiting == {}
            assert connection.wait(2, other, deadline=0) in (b"other", line.UNKNOWN)
        connection, member, other, asking = connect()
    with connection._socket, member, closing(asking):
        assert completed == 1


def test_all_data_passes_through_the_cipher_until_it_ends(sockets, member):
    def reverse(data):
        return data[::-1]

    cipher = Mock(encrypt=reverse, decrypt=reverse)
    connection = SharedConnection("a", sockets[0], cipher)
    for id, has_ended in ((1, False), (2, True)):
        cipher.has_ended = has_ended
        member.send(reverse(response(id)))
        assert ask(connection) == b"body"
        assert reverse(member.recv(1000)) == line.frame(id, READ)
    assert not connection.is_usable()


def test_stalled_response_neither_blocks_the_event_loop_nor_counts_as_progress(connection, member):
    async def main():
        waiting = asyncio.create_task(request.response(on_progress))
        for _ in range(5):
            await asyncio.sleep(0)
        member.send(response(1)[-1:])
        return await waiting

    on_progress = Mock()
    request = ask(connection, 0)
    member.send(response(1)[:-1])
    assert (asyncio.run(main()), on_progress.call_count) == (b"body", 1)
    assert connection.is_usable()

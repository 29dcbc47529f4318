"""A crowd of new TLS clients costs a listener few handshakes at a time, and none in vain."""

import asyncio
import itertools
import socket
import ssl
import sys
from contextlib import ExitStack, asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.asgi import handshakes, listener
from clusterconsensus.transport.asgi.handshakes import Handshakes
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write
from tests.transport.helpers import run
from tests.transport.http.helpers import GET, echo, listening, raw


class Crowd:
    """Clients that connect while the listener's loop stands still."""

    def __init__(self, held, context, stack):
        self.held = held
        self.context = context
        self._stack = stack
        outgoing = ssl.MemoryBIO()
        with suppress(ssl.SSLWantReadError):
            context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
        self.hello = outgoing.read()
        self.started = []
        """The client's port of each handshake that the listener has started."""
        handshake = held._handshake

        def record(accepted, context):
            self.started.append(accepted.getpeername()[1])
            return handshake(accepted, context)

        held._handshake = record

    def connect(self, data):
        sock = self._stack.enter_context(socket.create_connection(parse_address(self.held.address)))
        sock.sendall(data)
        sock.setblocking(False)
        return sock


def is_evicted(sock):
    with suppress(BlockingIOError), suppress(ConnectionError):
        while sock.recv(2**16):
            pass
    try:
        return not sock.recv(1)
    except BlockingIOError:
        return False


@asynccontextmanager
async def crowded(tmp_path):
    tls = write(tmp_path, names_of("a"))
    context = tls.client_context()
    context.check_hostname = False
    async with listening(echo, tls=tls, lifespan=False) as held:
        with ExitStack() as stack:
            yield Crowd(held, context, stack)


@pytest.fixture(autouse=True)
def _at_any_speed(monkeypatch):
    monkeypatch.setattr(listener, "HANDSHAKE_SECONDS", PATIENCE)
    monkeypatch.setattr(handshakes, "STALLED_SECONDS", PATIENCE)


def test_listener_starts_one_handshake_in_each_short_iteration(tmp_path, monkeypatch):
    async def main():
        async with crowded(tmp_path) as crowd:
            for _ in range(10):
                crowd.connect(b"")
            counts = {0}
            while 10 not in counts:
                await asyncio.sleep(0)
                counts.add(len(crowd.started))
            assert counts == set(range(11))

    monkeypatch.setattr(handshakes, "BATCH_SECONDS", PATIENCE)
    run(main())


@pytest.mark.parametrize(
    ("cpu_seconds", "seconds", "size"),
    [
        *[(0.01, 0.01, 1), (0.03, 0.03, 2), (0.11, 0.11, 5), (9, 9, 8)],  # a busy loop
        *[(0.01, 0.09, 1), (0.03, 0.12, 2)],  # a CPU limit
        *[(0, 0.03, 2), (0.01, 0.25, 4), (0, 1, 4)],  # a blocked loop
        *[(0.02, 0.15, 1), (0.02, 0.3, 1)],  # a starved host
    ],
)
def test_batch_grows_with_the_length_of_an_iteration(monkeypatch, cpu_seconds, seconds, size):
    async def main():
        pending = Handshakes()
        assert [pending.batch_size() for _ in range(3)] == [size] * 3

    clock = SimpleNamespace(
        process_time=itertools.count(5, cpu_seconds).__next__,
        monotonic=itertools.count(50, seconds).__next__,
    )
    monkeypatch.setattr(handshakes, "time", clock)
    run(main())


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports that a peer has left")
def test_clients_that_have_left_get_no_handshake_and_use_no_turn(tmp_path):
    async def main():
        async with crowded(tmp_path) as crowd:
            for _ in range(30):
                crowd.connect(crowd.hello).close()
            staying = crowd.connect(b"")
            for _ in range(2):
                await asyncio.sleep(0)
            assert crowd.started == [staying.getsockname()[1]]

    run(main())


def test_silent_clients_evict_each_other_but_not_one_that_has_begun(tmp_path, monkeypatch):
    async def main():
        async with crowded(tmp_path) as crowd:
            good = crowd.connect(crowd.hello)
            silent = [crowd.connect(b"") for _ in range(6)]
            await until(lambda: all(map(is_evicted, silent[:4])))
            assert not any(map(is_evicted, [good, *silent[4:]]))
            async with raw(crowd.held.address, crowd.context) as client:
                await client.say(GET)
                assert (await client.head()).startswith("HTTP/1.1 200")

    monkeypatch.setattr(handshakes, "MAX_HANDSHAKES", 3)
    run(main())


def test_further_clients_wait_while_all_handshakes_have_begun(tmp_path, monkeypatch):
    async def main():
        async with crowded(tmp_path) as crowd:
            first, *others = [crowd.connect(crowd.hello) for _ in range(3)]
            await until(lambda: len(crowd.started) >= 2)
            for _ in range(20):
                await asyncio.sleep(0)
            assert len(crowd.started) == 2
            assert not is_evicted(first)
            first.close()
            await until(lambda: len(crowd.started) == 3)
            assert not any(map(is_evicted, others))

    monkeypatch.setattr(handshakes, "MAX_HANDSHAKES", 2)
    run(main())


def test_stalled_handshakes_are_evicted_oldest_first(tmp_path, monkeypatch):
    async def main():
        async with crowded(tmp_path) as crowd:
            stalled = [crowd.connect(crowd.hello[:1]) for _ in range(4)]
            await until(lambda: all(map(is_evicted, stalled[:2])))
            assert not any(map(is_evicted, stalled[2:]))

    monkeypatch.setattr(handshakes, "MAX_HANDSHAKES", 2)
    monkeypatch.setattr(handshakes, "STALLED_SECONDS", 0.01)
    run(main())

"""One TLS handshake outlives its caller, and races with the dials of later callers."""

import asyncio
import gc
import math
import socket
from contextlib import aclosing, asynccontextmanager, suppress

import pytest

from clusterconsensus.client import http
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.http import REPLACE_SECONDS, HttpConnector
from tests.harness.ports import Ports
from tests.support.failed_tasks import track_failed_tasks
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import names_of, write
from tests.transport.helpers import run
from tests.transport.http.helpers import echo, fetch, listening


class Gate:
    """A relay that holds each connection after its hello, like a late member."""

    def __init__(self, target):
        self.target = target
        self.passes = []
        """For each connection, the future that lets it through, or closes it if it is False."""
        self.ended = 0
        self.tasks = []

    async def relay(self, reader, writer):
        self.tasks.append(asyncio.current_task())
        hello = await reader.read(65536)
        passes = asyncio.get_running_loop().create_future()
        self.passes.append(passes)
        more = asyncio.create_task(reader.read(65536))
        try:
            await asyncio.wait([passes, more], return_when=asyncio.FIRST_COMPLETED)
            if passes.done() and passes.result():
                host, port = self.target.split(":")
                far_reader, far_writer = await asyncio.open_connection(host, int(port))
                far_writer.write(hello)
                back = asyncio.create_task(copy(far_reader, writer))
                with suppress(OSError):
                    far_writer.write(await more)
                await copy(reader, far_writer)
                await back
        finally:
            more.cancel()
            await asyncio.gather(more, return_exceptions=True)
            writer.transport.abort()
            self.ended += 1

    async def begin(self, connector):
        """Return the task of a call that has sent its hello."""
        expected = len(self.passes) + 1
        call = asyncio.create_task(fetch(connector, self.address))
        await until(lambda: len(self.passes) == expected)
        return call

    async def abandon(self, connector, count=1):
        """Cancel some calls once each has sent its hello."""
        calls = [await self.begin(connector) for _ in range(count)]
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)


async def copy(reader, writer):
    with suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
    writer.transport.abort()


@pytest.fixture
def late_member(tmp_path, monkeypatch):
    @asynccontextmanager
    async def start():
        reports = []
        asyncio.get_running_loop().set_exception_handler(lambda _, report: reports.append(report))
        async with listening(echo, tls=tls, lifespan=False) as held:
            gate = Gate(held.address)
            async with await asyncio.start_server(gate.relay, "127.0.0.1", 0) as server:
                gate.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
                async with aclosing(HttpConnector([gate.address], "shop", tls)) as connector:
                    yield gate, connector
                await asyncio.gather(*gate.tasks)
        gc.collect(1)
        assert not reports

    tls = write(tmp_path, names_of("a"))
    monkeypatch.setattr(http, "REPLACE_SECONDS", PATIENCE)
    return start


@pytest.mark.essential
def test_handshake_of_the_first_call_that_gives_up_serves_a_later_one(late_member):
    async def main():
        async with late_member() as (gate, connector):
            for _ in range(3):
                await gate.abandon(connector)
            call = await gate.begin(connector)
            gate.passes[0].set_result(True)
            assert (await call).status == 200
            await until(lambda: gate.ended == 3)

    run(main())


@pytest.mark.essential
@pytest.mark.parametrize("frozen_count", [1, 2, 3])
def test_call_reaches_another_member_while_a_proxy_holds_earlier_handshakes(
    late_member, frozen_count
):
    async def main():
        async with late_member() as (gate, connector):
            for _ in range(frozen_count):
                await gate.abandon(connector)
            call = await gate.begin(connector)
            gate.passes[-1].set_result(True)
            assert (await call).status == 200
            await until(lambda: gate.ended == frozen_count)

    run(main())


def test_handshake_that_ends_without_a_caller_serves_the_next_call(late_member):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            gate.passes[0].set_result(True)
            await until(lambda: connector._pools[gate.address].idle)
            await fetch(connector, gate.address)
            assert len(gate.passes) == 1

    run(main())


def test_only_one_handshake_outlives_its_caller(late_member):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector, 5)
            await until(lambda: gate.ended == 4)
            assert len(connector._pools[gate.address].dials) == 1

    run(main())


@pytest.mark.parametrize("fate", ["reset", "dropped", "moved", "moved-earlier"])
def test_call_survives_the_end_of_a_handshake_that_is_of_no_use(late_member, fate):
    async def main():
        async with late_member() as (gate, connector):
            first = await gate.begin(connector)
            if fate == "moved-earlier":
                connector.retire(gate.address)
            first.cancel()
            await asyncio.wait([first])
            call = await gate.begin(connector)
            if fate == "reset":
                gate.passes[0].set_result(False)
            elif fate == "dropped":
                connector.drop_abandoned()
            elif fate == "moved":
                connector.retire(gate.address)
            await until(lambda: gate.ended == 1)
            gate.passes[1].set_result(True)
            assert (await call).status == 200

    run(main())


def test_handshake_continues_if_only_an_earlier_one_has_ended(late_member):
    async def main():
        async with late_member() as (gate, connector):
            call = await gate.begin(connector)
            await gate.abandon(connector)
            gate.passes[0].set_result(True)
            await call
            gate.passes[1].set_result(True)
            await until(lambda: len(connector._pools[gate.address].idle) == 2)

    run(main())


def test_handshake_continues_if_a_later_dial_fails(late_member):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            call = await gate.begin(connector)
            gate.passes[1].set_result(False)
            with pytest.raises(ConnectError):
                await call
            gate.passes[0].set_result(True)
            await until(lambda: connector._pools[gate.address].idle)

    run(main())


def test_lost_handshake_gives_way_to_one_that_began_five_seconds_later(late_member, monkeypatch):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            pool = connector._pools[gate.address]
            pool.abandoned.created_at -= 5
            await gate.abandon(connector)
            await until(lambda: gate.ended == 1)
            gate.passes[1].set_result(True)
            await until(lambda: pool.idle)

    monkeypatch.setattr(http, "REPLACE_SECONDS", REPLACE_SECONDS)
    run(main())


def test_lost_handshake_does_not_pause_upgrades_after_a_fast_dial(late_member, monkeypatch):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            pool = connector._pools[gate.address]
            call = await gate.begin(connector)
            [own] = (dial for each, dial in pool.dials.items() if each is not pool.abandoned)
            own.add_done_callback(lambda _: monkeypatch.setattr(http, "SLOW_DIAL_SECONDS", 0))
            gate.passes[1].set_result(True)
            await call
            await until(lambda: not pool.dials)
            assert pool.upgrades_resume_at == 0

    monkeypatch.setattr(http, "SLOW_DIAL_SECONDS", PATIENCE)
    run(main())


def test_overtaken_dial_does_not_end_the_pause_of_upgrades(late_member):
    async def main():
        async with late_member() as (gate, connector):
            first = await gate.begin(connector)
            second = await gate.begin(connector)
            gate.passes[1].set_result(True)
            await second
            pool = connector._pools[gate.address]
            pool.upgrades_resume_at = math.inf
            gate.passes[0].set_result(True)
            await first
            assert pool.upgrades_resume_at == math.inf

    run(main())


def test_dial_that_wins_is_not_lost_if_another_connection_is_idle(late_member):
    async def main():
        async with late_member() as (gate, connector):
            first = await gate.begin(connector)
            await gate.abandon(connector)
            last = await gate.begin(connector)
            gate.passes[0].set_result(True)
            await first
            gate.passes[2].set_result(True)
            await last
            assert len(connector._pools[gate.address].idle) == 2

    run(main())


def test_connection_of_an_abandoned_handshake_serves_only_one_caller(late_member):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            calls = [asyncio.create_task(connector.get(gate.address, "/hello")) for _ in range(2)]
            await until(lambda: len(gate.passes) == 3)
            gate.passes[0].set_result(True)
            await until(lambda: gate.ended == 1)
            assert sum(call.done() for call in calls) == 1
            for passes in gate.passes[1:]:
                passes.set_result(True)
            first, second = await asyncio.gather(*calls)
            assert first is not second
            assert not connector._pools[gate.address].idle

    run(main())


def test_dial_that_loses_to_a_slow_handshake_does_not_end_the_pause_of_upgrades(late_member):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            pool = connector._pools[gate.address]
            call = await gate.begin(connector)

            def pause(_):
                pool.upgrades_resume_at = math.inf

            pool.dials[pool.abandoned].add_done_callback(pause)
            gate.passes[0].set_result(True)
            await call
            await until(lambda: not pool.dials)
            assert pool.upgrades_resume_at > 0

    run(main())


@pytest.mark.parametrize("fate", ["moved", "closed"])
def test_finished_dial_of_a_cancelled_call_is_not_kept_if_it_is_of_no_use(late_member, fate):
    async def main():
        async with late_member() as (gate, connector):
            call = asyncio.create_task(fetch(connector, gate.address))
            await until(lambda: gate.passes)
            pool = connector._pools[gate.address]
            ((connection, dial),) = pool.dials.items()

            def spoil(_):
                call.cancel()
                if fate == "moved":
                    connector.retire(gate.address)
                else:
                    connection.abort()

            dial.add_done_callback(spoil)
            gate.passes[0].set_result(True)
            await asyncio.wait([call])
            assert call.cancelled()
            assert not pool.idle

    run(main())


def test_failure_of_an_abandoned_handshake_is_not_logged(late_member):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            gate.passes[0].set_result(False)
            await until(lambda: not connector._pools[gate.address].dials)
            assert connector._pools[gate.address].abandoned is None

    run(main())


@pytest.mark.parametrize("has_later_call", [False, True])
def test_close_ends_an_abandoned_handshake_and_begins_no_other(late_member, has_later_call):
    async def main():
        async with late_member() as (gate, connector):
            await gate.abandon(connector)
            if has_later_call:
                call = await gate.begin(connector)
            await connector.aclose()
            assert not connector._pools[gate.address].dials
            if has_later_call:
                with pytest.raises(ConnectError):
                    await call
            await until(lambda: gate.ended == 1 + has_later_call)
            assert len(gate.passes) == gate.ended

    run(main())


def test_call_cancelled_at_any_step_leaves_no_connection_outside_the_pool(tmp_path):
    async def cancel_after(address, iterations):
        async with aclosing(HttpConnector([address], "shop", tls, context)) as connector:
            call = asyncio.create_task(connector.get(address, "/hello"))
            for _ in range(iterations):
                await asyncio.sleep(0)
            if not call.cancel():
                return True
            await asyncio.wait([call])
            pool = connector._pools[address]
            await until(lambda: not pool.dials and pool.connections == set(pool.idle))
            return False

    async def main():
        async with listening(echo, tls=tls, lifespan=False) as held:
            iterations = 1
            while not await cancel_after(held.address, iterations):
                iterations += 1

    tls = write(tmp_path, names_of("a"))
    context = tls.client_context()
    run(main())


def test_dial_that_has_not_reached_the_member_ends_with_its_caller(tmp_path, monkeypatch):
    async def unreachable(*_):
        await asyncio.Future()

    async def main():
        with socket.create_server(("127.0.0.1", 0)) as unused:
            address = f"127.0.0.1:{unused.getsockname()[1]}"
            async with aclosing(HttpConnector([address], "shop", tls)) as connector:
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(fetch(connector, address), 0.01)
                assert connector._pools[address].abandoned is None
                await until(lambda: not connector._pools[address].dials)

    tls = write(tmp_path, names_of("a"))
    monkeypatch.setattr(http, "connect", unreachable)
    run(main())


@pytest.mark.essential
def test_failed_dial_reaches_its_caller_and_no_task_raises(late_member):
    async def main():
        async with late_member() as (gate, connector):
            failures = track_failed_tasks()
            await gate.abandon(connector)
            gate.passes[0].set_result(False)
            await until(lambda: not connector._pools[gate.address].dials)
            refusing = ports.take()
            with pytest.raises(ConnectError, match="cannot connect"):
                await fetch(connector, refusing)
        assert failures == []

    with Ports() as ports:
        run(main())

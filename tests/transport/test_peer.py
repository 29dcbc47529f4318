"""``Peer`` without a network: queueing, connecting and disconnect notifications."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from clusterconsensus import Member, Settings
from clusterconsensus.transport import peer as peer_module
from clusterconsensus.transport.endpoint import Attachment, Counters, Endpoint
from clusterconsensus.transport.peer import (
    BACKOFF_SECONDS,
    STABLE_SECONDS,
    Channel,
    Connection,
    Peer,
)
from tests.support import virtual_time
from tests.support.faults import PROVE_EXIT, PROVE_NOTHING, os_error
from tests.support.patience import until
from tests.transport.helpers import Recorder, run

B = Member("b", "10.0.0.2:1")
A = Member("a", "10.0.0.1:1")


class Line(Connection):
    """A fake connection that records writes and closes on request."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.said: list[bytes] = []
        self.closed: list[int] = []
        self.is_over = False

    def write(self, data: bytes) -> None:
        self.said.append(data)

    def wake(self) -> None:
        if self.peer.connection is self:
            while self.peer.queue:
                self.write(self.peer.queue.take())

    def open(self, channel: Channel) -> None:
        pass

    def close(self, channel: Channel) -> None:
        self.closed.append(channel.number)

    def retire(self) -> None:
        self.finish()

    def finish(self) -> None:
        self.wake()
        self.abort()

    def abort(self) -> None:
        if not self.is_over:
            self.is_over = True
            asyncio.get_running_loop().call_soon(self.peer.closed, self)

    def welcome(self) -> None:
        """The other side takes messages from now on."""
        self.peer.activate(self)
        self.wake()


class Cluster:
    """One peer, and two clusters that speak to it."""

    def __init__(self) -> None:
        self.endpoint = Endpoint(asyncio.get_running_loop(), "127.0.0.1:1", Settings(), Counters())
        self.lines: list[Line] = []
        self.error: Exception | None = None
        self.peer = Peer(self.endpoint, B.address, self.connect)
        self.heard = {"shop": Recorder(), "bank": Recorder()}
        self.shop, self.bank = (
            self.peer.open_channel(Attachment(self.endpoint, name, A, recorder), B)
            for name, recorder in self.heard.items()
        )

    async def connect(self, peer: Peer) -> None:
        if self.error is not None:
            raise self.error
        line = Line(peer)
        self.lines.append(line)
        peer.register(line)

    def send(self, channel: Channel, text: bytes) -> None:
        self.peer.send(channel, len(text), (text,))

    async def line(self, number: int) -> Line:
        await until(lambda: len(self.lines) > number)
        return self.lines[number]

    def lost(self) -> list[int]:
        return [len(recorder.lost) for recorder in self.heard.values()]


def with_cluster(check: Callable[[Cluster], Awaitable[None]]) -> None:
    async def main() -> None:
        cluster = Cluster()
        await check(cluster)
        cluster.peer.abort()
        await cluster.peer.done

    run(main())


def test_messages_are_queued_until_handshake_and_sent_in_order() -> None:
    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        line = await cluster.line(0)
        cluster.send(cluster.shop, b"2")
        assert line.said == []
        line.welcome()
        cluster.send(cluster.shop, b"3")
        assert b"".join(line.said) == b"123"
        assert cluster.endpoint.counters.dials == 1

    with_cluster(check)


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (ConnectionRefusedError(), 1),
        (TimeoutError(), 0),
        (OSError("no such host"), 0),
        (ConnectionAbortedError(), 0),
        (UnicodeError(), 0),
    ],
)
def test_only_connection_refused_reports_peer_lost(error: Exception, told: int) -> None:
    async def check(cluster: Cluster) -> None:
        cluster.error = error
        cluster.send(cluster.shop, b"1")
        await until(lambda: cluster.endpoint.counters.dials_failed)
        assert cluster.lost() == [told, told]
        assert cluster.peer.obstacle.startswith("failed to connect: ")
        cluster.error = None
        (await cluster.line(0)).welcome()
        assert cluster.lines[0].said == [b"1"]
        assert not cluster.peer.obstacle

    with_cluster(check)


def test_connection_renewal_loses_no_message_and_reports_no_disconnect() -> None:
    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        old = await cluster.line(0)
        old.welcome()
        cluster.peer.renew()
        new = await cluster.line(1)
        cluster.peer.renew()  # one is enough
        cluster.send(cluster.shop, b"2")
        cluster.peer.close_channel(cluster.bank)
        assert old.closed == new.closed == [cluster.bank.number]
        new.welcome()
        cluster.send(cluster.shop, b"3")
        assert (old.said, new.said) == ([b"1", b"2"], [b"3"])
        await asyncio.sleep(0)
        assert old.is_over
        assert cluster.peer.connection is new
        assert cluster.lost() == [0, 0]
        assert len(cluster.lines) == 2

    with_cluster(check)


def test_old_connection_stays_in_use_if_renewal_fails() -> None:
    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        old = await cluster.line(0)
        old.welcome()
        cluster.error = ConnectionRefusedError()
        cluster.peer.renew()
        await until(lambda: cluster.endpoint.counters.dials_failed)
        cluster.error = None
        cluster.peer.renew()
        cluster.peer.abandon(await cluster.line(1), "says nothing", is_down=True)
        cluster.send(cluster.shop, b"2")
        assert old.said == [b"1", b"2"]
        assert cluster.lost() == [0, 0]
        assert not cluster.peer.obstacle

    with_cluster(check)


def test_connection_loss_during_renewal_is_reported() -> None:
    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        old = await cluster.line(0)
        old.welcome()
        cluster.peer.renew()
        new = await cluster.line(1)
        cluster.peer.lost(old, None)
        assert cluster.lost() == [1, 1]
        cluster.send(cluster.shop, b"2")
        new.welcome()
        assert new.said == [b"2"]
        assert cluster.endpoint.counters.dials == 2

    with_cluster(check)


def test_refused_cluster_is_retried_when_peer_makes_contact(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_module, "BACKOFF_SECONDS", 0.0)

    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        line = await cluster.line(0)
        line.welcome()
        cluster.peer.refused(cluster.shop, "no")
        cluster.shop.refused_until += 3_600.0
        cluster.send(cluster.shop, b"refused")
        cluster.send(cluster.bank, b"2")
        assert cluster.endpoint.counters.dropped_refused == 1
        assert cluster.lost() == [1, 0]
        cluster.peer.reset_backoff()
        cluster.send(cluster.shop, b"3")
        assert line.said == [b"1", b"2", b"3"]

    with_cluster(check)


def test_finish_flushes_queued_messages() -> None:
    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        line = await cluster.line(0)
        line.welcome()
        cluster.peer.queue.add(cluster.shop.number, 1, (b"2",), 0.0)
        cluster.peer.finish()
        await cluster.peer.done
        assert line.said == [b"1", b"2"]

    with_cluster(check)


@pytest.mark.parametrize("number", [0, *PROVE_EXIT, *PROVE_NOTHING])
def test_only_a_closed_or_reset_connection_reports_peer_lost(number: int) -> None:
    async def check(cluster: Cluster) -> None:
        cluster.send(cluster.shop, b"1")
        line = await cluster.line(0)
        line.welcome()
        cluster.peer.lost(line, os_error(number) if number else None)
        await asyncio.sleep(0)
        assert cluster.lost() == [number not in PROVE_NOTHING] * 2

    with_cluster(check)


def count_dials(is_welcomed: bool, act: Callable[[Cluster], object]) -> int:
    """Send for 100 backoffs to a peer whose connections fail at once, and count the dials."""

    async def main() -> int:
        cluster = Cluster()
        await asyncio.sleep(10 * STABLE_SECONDS)
        for _ in range(1000):
            cluster.send(cluster.shop, b"x")
            act(cluster)
            await asyncio.sleep(BACKOFF_SECONDS / 10)
            for line in [each for each in cluster.lines if not each.is_over]:
                if is_welcomed:
                    line.welcome()
                cluster.peer.failed(line, "reset", is_down=False)
                line.abort()
        cluster.peer.abort()
        await cluster.peer.done
        return len(cluster.lines)

    return virtual_time.run(main())


@pytest.mark.parametrize("is_welcomed", [False, True])
def test_connections_that_fail_at_once_do_not_reset_the_backoff(is_welcomed: bool) -> None:
    assert 5 <= count_dials(is_welcomed, lambda cluster: None) <= 15


def test_contacts_of_the_peer_do_not_remove_the_pause_between_dials() -> None:
    """The shortest pause after a failure is half a backoff."""
    assert 50 <= count_dials(False, lambda cluster: cluster.peer.reset_backoff()) <= 200


@pytest.mark.parametrize("between", ["welcome", "refusal"])
def test_only_consecutive_unanswered_handshakes_suggest_tls(between):
    async def check(cluster):
        async def suggests_tls():
            cluster.peer.keep_connected()
            cluster.peer.lost(await cluster.line(len(cluster.lines)), None)
            return "require TLS" in cluster.peer.obstacle

        cluster.peer._backoff = lambda _: 0.0
        assert [await suggests_tls(), await suggests_tls()] == [False, True]
        cluster.error = ConnectionRefusedError() if between == "refusal" else None
        cluster.peer.keep_connected()
        if cluster.error:
            await until(lambda: "failed to connect" in cluster.peer.obstacle)
        else:
            (line := await cluster.line(2)).welcome()
            cluster.peer.lost(line, None)
        cluster.error = None
        assert [await suggests_tls(), await suggests_tls()] == [False, True]

    with_cluster(check)

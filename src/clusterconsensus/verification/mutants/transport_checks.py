"""Targeted checks of joining, retries, replies, frames and channels.

They cover situations that simulated clusters reach too rarely: a power failure just as a member
joins, two consecutive lost responses to one request, or an undetected bit flip.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import Any, cast

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.consensus.effects import Send
from clusterconsensus.consensus.log import Log
from clusterconsensus.consensus.master import Origin
from clusterconsensus.consensus.messages import Accept, SubmitReply
from clusterconsensus.consensus.types import ZERO, Ballot, Incarnation, Member, Position
from clusterconsensus.errors import ConsensusError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.envelope import EnvelopeValidator, encode_message
from clusterconsensus.runtime.events import EventPublisher
from clusterconsensus.runtime.messenger import Messenger
from clusterconsensus.runtime.requests.submits import SubmitQueue
from clusterconsensus.runtime.startup import OpenedMember
from clusterconsensus.runtime.status import EventHandler
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.checkers.models import MapState
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.storage.identity import read_identity
from clusterconsensus.transport.base import Transport
from clusterconsensus.transport.endpoint import Attachment, Counters, Endpoint
from clusterconsensus.transport.frames import (
    FrameError,
    FrameParser,
    Hello,
    Open,
    encode_control,
    encode_frame,
    preamble,
)
from clusterconsensus.transport.tcp.incoming import IncomingConnection, TcpServer
from clusterconsensus.verification.journals.model import DIRECTORY
from clusterconsensus.verification.mutants.components import (
    FakeWorker,
    open_on,
    open_session,
    submits_to,
)
from clusterconsensus.verification.mutants.unit_checks import expect

A, B, C = Incarnation("a@d1"), Incarnation("b@d2"), Incarnation("c@d3")
SESSION = 2
START = Position(ZERO, 0)
HEARTBEAT = encode_message(Accept(Ballot(1, A), START, (), 0, 1))


# -- joining


class RecordingTransport:
    """A transport that records the recipient and the bytes of each message."""

    max_message_bytes = 64 * 1024 * 1024

    def __init__(self) -> None:
        self.sent: list[tuple[str, bytes]] = []

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        self.sent.append((to.id, b"".join(parts)))


async def _member(
    disk: Disk, worker: FakeWorker, posted: RecordingTransport
) -> tuple[OpenedMember, Driver]:
    """Open member b, which belongs to no cluster yet."""
    opened = await open_on(disk, "b", MapState(), worker, posted)
    publisher = EventPublisher(EventHandler(), lambda data: data, 1)
    driver = Driver(opened.parts, opened.replay, publisher, lambda error: None)
    opened.attach(driver)
    return opened, driver


async def joining() -> None:
    """Check that a joining member with a slow disk waits until its cluster id is durable."""
    disk, worker, posted = Disk(), FakeWorker(), RecordingTransport()
    opened, driver = await _member(disk, worker, posted)
    master = EnvelopeValidator(Member("a", "a:1"), "d1", "k1")
    heartbeat = master.header("b", opened.directory.identity.disk_id) + HEARTBEAT
    worker.is_held = True
    for _ in range(2):
        driver.receive([heartbeat])
        driver._turn()
    early = opened.parts.envelopes.cluster_id or posted.sent
    expect(not early, "D9", "a member participated before its cluster id was durable")
    worker.is_held = False
    worker.run_jobs()
    driver.receive([heartbeat])
    driver.stop()
    found = read_identity(disk, DIRECTORY)
    joined = found is not None and found.cluster_id == opened.parts.envelopes.cluster_id == "k1"
    expect(joined, "D9", f"after joining k1, the stored identity is {found}")


# -- retries


async def _unknown(end: Callable[[SubmitQueue], None]) -> BaseException | None:
    """Return the error from retrying a change of unknown outcome while there is no master."""
    host, submits = submits_to(B, Settings(submit_timeout_seconds=5.0))
    first = submits.submit(b"one", 3, None)
    open_session(submits, SESSION)
    host.now += 6.0
    submits.on_tick(host.now)
    error = first.exception()
    number = error.request if isinstance(error, OutcomeUnknownError) else None
    expect(number is not None, "X4", f"a sent change failed with {type(error).__name__}")
    host.follow(None)
    submits.on_leader()
    submits.on_tick(host.now + 1.0)  # drops the attempt; the outcome stays unknown
    again = submits.retry(number or 0, None)
    host.now += 6.0
    end(submits)
    return again.exception() if again.done() else None


def asking_again() -> None:
    """Check that an unknown outcome stays unknown if its retry times out or the member closes."""
    closed = NotAppliedError("closed")
    ends: dict[str, Callable[[SubmitQueue], None]] = {
        "it timed out": lambda submits: submits.on_tick(math.inf),
        "the participant closed": lambda submits: submits.close(closed, "closed"),
    }
    for when, end in ends.items():
        error = asyncio.run(_unknown(end))
        known = isinstance(error, OutcomeUnknownError)
        expect(known, "X4", f"a retry failed with {type(error).__name__} when {when}")
    member, silent = Member("a", "a:1"), cast(Transport, RecordingTransport())
    stopped = Participant(
        cluster="shop", member=member, state=MapState(), directory=DIRECTORY, transport=silent
    )
    try:
        asyncio.run(stopped.retry(OutcomeUnknownError("no response", 7)))
    except ConsensusError as error:
        known = isinstance(error, OutcomeUnknownError)
        expect(known, "X4", f"a retry at a stopped participant failed with {type(error).__name__}")


# -- the messenger


async def answers() -> None:
    """Check that a broadcast and a submit reply reach exactly their intended recipients."""
    posted = RecordingTransport()
    opened, driver = await _member(Disk(), FakeWorker(), posted)
    here = opened.parts.envelopes
    here.cluster_id = "k1"
    peers = {
        "a": EnvelopeValidator(Member("a", "a:1"), "d1", "k1"),
        "c": EnvelopeValidator(Member("c", "c:1"), "d3", "k1"),
    }
    for peer in peers.values():
        here.admit(peer.header("b", here.disk_id) + HEARTBEAT)
    driver._effect_handlers[Send](Send((A, C), Accept(Ballot(1, B), START, (), 0, 1)))
    to = [name for name, _ in posted.sent]
    expect(to == ["a", "c"], "E3", f"a message for a and c was sent to {to}")
    other = EnvelopeValidator(Member("a", "a:1"), "another disk", "k1")
    taken = other.admit(posted.sent[0][1])
    expect(taken is None, "I0", "a message for a was accepted by an incarnation with another disk")
    driver.replica.master.origins[5] = [Origin(A, 11), Origin(C, 12)]
    driver.apply_loop.on_group(5, 1, SESSION, 1, (b"outcome",))
    name, data = posted.sent[-1]
    arrival = peers[name].admit(data)
    reply = None if arrival is None else arrival.message
    right = name == "c" and isinstance(reply, SubmitReply) and reply.attempt == 12
    expect(right, "X4", f"the reply to c's group went to {name} as {reply}")
    driver.stop()


async def replies() -> None:
    """Check a reply whose outcomes are split across several messages."""
    posted = RecordingTransport()
    here = EnvelopeValidator(Member("b", "b:1"), "d2", "k1")
    peer = EnvelopeValidator(Member("a", "a:1"), "d1", "k1")
    host, submits = submits_to(B)
    outcomes = [b"first", b"second", b"third"]
    waiting = [submits.submit(outcome, len(outcome), None) for outcome in outcomes]
    open_session(submits, SESSION)
    here.admit(peer.header("b", "d2") + HEARTBEAT)
    messenger = Messenger("shop", cast(Transport, posted), here, Log(), max_reply_bytes=6)
    messenger.reply(A, host.groups[-1][1], outcomes)
    expect(len(posted.sent) > 1, "X4", "a long reply was not split")
    for _, data in posted.sent:
        arrival = peer.admit(data)
        reply = None if arrival is None else arrival.message
        if isinstance(reply, SubmitReply):
            submits.on_reply(reply.attempt, reply.refusal, reply.outcomes, reply.offset)
    found = [future.result() if future.done() else None for future in waiting]
    expect(found == outcomes, "X4", f"the outcomes {outcomes} arrived as {found}")


# -- reading


def reading() -> None:
    """Check that both members of a healthy cluster can read what one has written."""
    world = World(1)
    cluster = Cluster(world, MapState, Settings(), MsgpackCodec())

    async def main() -> list[Any]:
        await cluster.found("ab")
        first, other = cluster.machines.values()
        await first.ask(lambda participant: participant.submit(["put", "x", 1]))
        return [
            await machine.ask(lambda participant: participant.read(lambda state: _value(state)))
            for machine in (first, other)
        ]

    try:
        found = cluster.run(main(), until=60.0)
    except ConsensusError as error:
        found = [f"{type(error).__name__}: {error}"]
    expect(found == [1, 1], "I-22", f"reads in a healthy cluster of two returned {found}")


def _value(state: Any) -> Any:
    return state.state.query(["get", "x"])


# -- the wire


def frames() -> None:
    """Parse three frames at once, in chunks, and with a bit flipped in each byte in turn."""
    sent = [(1, b"first"), (2, b"second"), (1, b"")]
    stream = b"".join((preamble(), *(encode_frame(number, (text,)) for number, text in sent)))
    for size in (1, 7, len(stream)):
        found = _parsed(stream, size)
        expect(found == sent, "I4", f"in chunks of {size} bytes, {sent} was parsed as {found}")
    for place in range(len(preamble()), len(stream)):
        flipped = bytearray(stream)
        flipped[place] ^= 1 << place % 8
        found = _parsed(bytes(flipped), len(stream))
        expect(found == sent[: len(found)], "I4", f"undetected bit flip at {place}: {found}")
    limited = FrameParser(8)
    long = preamble() + encode_frame(1, (b"too long for it",))
    limited.buffer()[: len(long)] = long
    try:
        taken: object = limited.advance(len(long))
    except FrameError:
        return
    expect(False, "K4", f"a frame above the limit of 8 bytes was accepted: {taken}")


def _parsed(stream: bytes, size: int) -> list[tuple[int, bytes]]:
    """Parse a stream in chunks of ``size`` bytes, and return the frames before the first error."""
    parser = FrameParser(1024)
    found: list[tuple[int, bytes]] = []
    for start in range(0, len(stream), size):
        chunk = stream[start : start + size]
        parser.buffer()[: len(chunk)] = chunk
        try:
            found += parser.advance(len(chunk))
        except FrameError as error:
            return found + error.frames
    return found


class RecordingReceiver:
    """A receiver that records the messages and disconnections of one cluster."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.lost: list[Member] = []

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        self.messages += messages

    def disconnected(self, member: Member) -> None:
        self.lost.append(member)


class Socket:
    """A fake accepted socket that discards all writes."""

    def get_extra_info(self, name: str) -> Any:
        return None if name == "peername" else self

    def setsockopt(self, *values: int) -> None:
        return

    def write(self, data: bytes) -> None:
        return

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        return

    write_eof = abort


async def channels() -> None:
    """Check two clusters that share a connection, which then breaks."""
    loop = asyncio.get_running_loop()
    endpoint = Endpoint(loop, "b:1", Settings(), Counters())
    receivers = {"shop": RecordingReceiver(), "bank": RecordingReceiver()}
    for cluster, receiver in receivers.items():
        endpoint.attachments[cluster] = Attachment(endpoint, cluster, Member("b", "b:1"), receiver)
    connection = IncomingConnection(TcpServer(endpoint))
    connection.connection_made(cast(asyncio.BaseTransport, Socket()))
    stream = [preamble(), encode_control(Hello("a:1", 7))]
    for number, cluster in enumerate(receivers, 1):
        stream.append(encode_control(Open(number, cluster, "a", "a:1")))
    stream += [encode_frame(1, (b"for shop",)), encode_frame(2, (b"for bank",))]
    for chunk in stream:
        memoryview(connection.get_buffer(-1))[: len(chunk)] = chunk
        connection.buffer_updated(len(chunk))
    found = {cluster: receiver.messages for cluster, receiver in receivers.items()}
    right = {"shop": [b"for shop"], "bank": [b"for bank"]}
    expect(found == right, "I4", f"two clusters on one connection received {found}")
    connection.connection_lost(None)
    lost = [len(receiver.lost) for receiver in receivers.values()]
    expect(lost == [1, 1], "E13", f"two clusters were notified of a disconnection {lost} times")


TRANSPORT_CHECKS: dict[str, Callable[[], object]] = {
    "answers": answers,
    "asking again": asking_again,
    "channels": channels,
    "frames": frames,
    "joining": joining,
    "reading": reading,
    "replies": replies,
}

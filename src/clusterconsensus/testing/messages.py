"""Messages to try a transport with, and a receiver that judges what it is given.

The messages are real ones of the protocol, so that a transport may take them apart on the way and
put them together again (``transport.envelope``). Each is unlike every other.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from random import Random

from clusterconsensus.consensus.messages import Group, Submit
from clusterconsensus.consensus.types import Member
from clusterconsensus.testing.suite import ConformanceError, require
from clusterconsensus.transport import envelope
from clusterconsensus.transport.base import Transport

SMALLEST_BYTES = 160
"""A message is at least this long."""
AGAIN_SECONDS = 0.02
"""What has not arrived is sent again after this long, and then after ever longer times."""


class MessageFactory:
    """Makes messages, and knows all that it has made.

    Arguments:
        seed: Of the messages' contents.
    """

    def __init__(self, seed: int = 1) -> None:
        self._chance = Random(seed)
        self._count = 0
        self.made: dict[bytes, tuple[str, str]] = {}
        """Each message, with the cluster and the sender's id that it was made for."""

    def write(
        self, cluster: str, source: Member, to: Member, size: int = SMALLEST_BYTES
    ) -> tuple[bytes, ...]:
        """A new message of exactly ``size`` bytes, in the parts that ``send`` is given."""
        self._count += 1
        body = self._chance.randbytes(size)
        for disk in ("", "disk"):
            header = envelope.packed(
                envelope.Header(
                    envelope.VERSION, cluster, source.id, disk, source.address, to.id, ""
                )
            )
            length = size - len(header)
            for _ in range(4):  # its own length is written in front of the body, in 2 to 5 bytes
                message = envelope.encode(
                    Submit(self._count, Group(1, 1, self._count, 1, body[:length]))
                )
                missing = size - len(header) - len(message)
                if missing == 0:
                    self.made[header + message] = (cluster, source.id)
                    return header, b"", message
                length += missing
        raise ValueError(f"a message cannot have {size} bytes")


class Recorder:
    """A ``Receiver`` that keeps what it is given, and notes what no transport may do.

    Arguments:
        post: What was sent; all else was corrupted on the way, or invented.
        cluster: What it is attached for.
        authenticates: Whether the transport proves who speaks.
    """

    def __init__(self, post: MessageFactory, cluster: str, authenticates: bool) -> None:
        self.messages: dict[bytes, None] = {}
        self.lost: list[Member] = []
        self.is_attached = True
        self._post = post
        self._cluster = cluster
        self._authenticates = authenticates
        self._thread = threading.get_ident()
        self._faults: list[str] = []
        self._sending = False

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        self._called("receive")
        for message in messages:
            self._judge(message, sender)

    def disconnected(self, member: Member) -> None:
        self._called("disconnected")
        self.lost.append(member)

    def send(self, transport: Transport, to: Member, parts: Sequence[bytes]) -> None:
        """Send, and notice whether the transport calls back from within."""
        self._sending = True
        try:
            transport.send(self._cluster, to, parts)
        except Exception as error:
            raise ConformanceError(f"send raised {error!r}") from error
        finally:
            self._sending = False

    def check(self) -> None:
        """See whether the transport has done anything that none may do.

        Raises:
            ConformanceError: it has.
        """
        require(not self._faults, "; ".join(self._faults[:3]))

    def _called(self, what: str) -> None:
        if threading.get_ident() != self._thread:
            self._faults.append(f"{what} was called in another thread than that of the event loop")
        if self._sending:
            self._faults.append(f"{what} was called from within send")
        if not self.is_attached:
            self._faults.append(f"{what} was called after detach had returned")

    def _judge(self, message: object, sender: str | None) -> None:
        if not isinstance(message, bytes):
            self._faults.append(f"a message was handed over as {type(message).__name__}, not bytes")
            return
        made = self._post.made.get(message)
        if made is None:
            self._faults.append(f"{len(message)} bytes were handed over that nobody has sent")
            return
        cluster, source = made
        if cluster != self._cluster:
            self._faults.append(f"a message for {cluster!r} was handed over to {self._cluster!r}")
        expected = source if self._authenticates else None
        if sender != expected:
            self._faults.append(f"a message of {source!r} came with the sender {sender!r}")
        self.messages[message] = None


async def until(condition: Callable[[], object], seconds: float, otherwise: str) -> None:
    """Wait for a condition.

    Raises:
        ConformanceError: ``otherwise``, if it has not come true in time.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        require(loop.time() < deadline, f"{otherwise} within {seconds:g} s")
        await asyncio.sleep(0.002)

"""Test messages for transports, and a receiver that checks what is delivered.

The messages are unique and are valid protocol messages, so a transport may decode and re-encode
them (``transport.envelope``).
"""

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
"""The initial retransmission delay, which grows with each retry."""


class MessageFactory:
    """A generator of unique test messages that remembers each one.

    Arguments:
        seed: The random seed for the messages' contents.
    """

    def __init__(self, seed: int = 1) -> None:
        self._rng = Random(seed)
        self._count = 0
        self.made: dict[bytes, tuple[str, str]] = {}
        """Each message, with the cluster and the sender's id that it was made for."""

    def write(
        self, cluster: str, source: Member, to: Member, size: int = SMALLEST_BYTES
    ) -> tuple[bytes, ...]:
        """Create a message of exactly ``size`` bytes, split into parts for ``send``."""
        self._count += 1
        body = self._rng.randbytes(size)
        for disk in ("", "disk"):
            header = envelope.packed(
                envelope.Header(
                    envelope.VERSION, cluster, source.id, disk, source.address, to.id, ""
                )
            )
            length = size - len(header)
            for _ in range(4):  # adjust for the body's length prefix, which takes 2 to 5 bytes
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
    """A ``Receiver`` that records deliveries and violations of the transport contract.

    Arguments:
        post: The factory of all sent messages. Any other message counts as corrupt.
        cluster: The cluster that the receiver is attached to.
        authenticates: Whether the transport authenticates senders.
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
            self._check_message(message, sender)

    def disconnected(self, member: Member) -> None:
        self._called("disconnected")
        self.lost.append(member)

    def send(self, transport: Transport, to: Member, parts: Sequence[bytes]) -> None:
        """Send a message, checking that ``send`` neither raises nor calls the receiver."""
        self._sending = True
        try:
            transport.send(self._cluster, to, parts)
        except Exception as error:
            raise ConformanceError(f"send raised {error!r}") from error
        finally:
            self._sending = False

    def check(self) -> None:
        """Check that no contract violation has been recorded.

        Raises:
            ConformanceError: the transport violated the contract.
        """
        require(not self._faults, "; ".join(self._faults[:3]))

    def _called(self, what: str) -> None:
        if threading.get_ident() != self._thread:
            self._faults.append(f"{what} was called outside the event loop's thread")
        if self._sending:
            self._faults.append(f"{what} was called from within send")
        if not self.is_attached:
            self._faults.append(f"{what} was called after detach had returned")

    def _check_message(self, message: object, sender: str | None) -> None:
        if not isinstance(message, bytes):
            self._faults.append(f"a message was delivered as {type(message).__name__}, not bytes")
            return
        made = self._post.made.get(message)
        if made is None:
            self._faults.append(f"delivered {len(message)} bytes that match no sent message")
            return
        cluster, source = made
        if cluster != self._cluster:
            self._faults.append(f"a message for {cluster!r} was delivered to {self._cluster!r}")
        expected = source if self._authenticates else None
        if sender != expected:
            self._faults.append(
                f"a message from {source!r} was delivered with the sender {sender!r}"
            )
        self.messages[message] = None


async def until(condition: Callable[[], object], seconds: float, otherwise: str) -> None:
    """Wait for a condition.

    Raises:
        ConformanceError: the wait timed out. The message starts with ``otherwise``.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        require(loop.time() < deadline, f"{otherwise} within {seconds:g} s")
        await asyncio.sleep(0.002)

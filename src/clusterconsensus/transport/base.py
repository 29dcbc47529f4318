"""The transport port: how a participant reaches its peers. A contract, which anybody can fulfil.

**What a transport may do.** Lose messages, repeat them, delay them, change their order. The
protocol bears all of that; it is only slower for it.

**What it may never do.** Hand over bytes that nobody sent, be they cut, joined or damaged on the
way (TCP's own checksum does not suffice); hand a message over to another cluster; call a sender
proven that is not; block the event loop; keep without a limit what cannot be sent.

**What it had better do.** Tell soon that a peer's process is gone (``Receiver.disconnected``): a
new master is elected within milliseconds then, and otherwise after an election timeout.

``clusterconsensus.testing.TransportSuite`` tries each of these on a transport of your own.

A message is ``transport.envelope``'s: a header and a message of the protocol. Most transports carry
it as opaque bytes; one that gives it another form on the way must make the very same bytes again.

A transport may also carry the calls of clients that are no members. It then has a method ``serve``
(``ServingTransport``), and each participant gives it a ``ClientHandler`` that answers them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, cast, runtime_checkable

from clusterconsensus.calls import Call
from clusterconsensus.consensus.types import Member, objection_to_address
from clusterconsensus.errors import TransportError


class Receiver(Protocol):
    """What a participant offers to its transport.

    Called in the event loop that the cluster was attached in, never from within ``send``, and not
    any more once ``detach`` has returned. Its methods are quick and never raise.
    """

    def receive(self, messages: Sequence[bytes], sender: str | None = None) -> None:
        """Messages have arrived for this cluster.

        Arguments:
            messages: Each as ``send`` was given it, in one piece. Those that came together are best
                handed over together.
            sender: The id of the member that the transport has *proven* them to come from, by a
                certificate for instance; None where it proves nothing, whatever the sender says of
                himself. A message in which another member speaks is dropped then (I4).
        """
        ...

    def disconnected(self, member: Member) -> None:
        """The connection to this member was reset, closed or refused: news that its process is
        gone (E13).

        Mere silence is not reported: nobody can tell it from a network that is slow. To say it
        twice does no harm; to say it of a member that lives costs an election.
        """
        ...


class Transport(Protocol):
    """Carries whole messages between members. One transport serves any number of clusters.

    It is told where to listen when it is made, and peers are told where to reach it by the
    ``Member.address`` of each cluster; behind a proxy or with ``0.0.0.0`` these differ.
    """

    async def attach(self, cluster: str, member: Member, receiver: Receiver) -> None:
        """Start to deliver what arrives for a cluster; listens from the first attachment on.

        Arguments:
            cluster: The cluster's name. What arrives for one that is not attached is dropped.
            member: This process's member of it, as its peers know it.
            receiver: Who is told.

        Raises:
            TransportError: the address cannot be listened on, or the cluster is attached already.
        """
        ...

    async def detach(self, cluster: str) -> None:
        """Stop to deliver; after the last detachment nothing of the transport is left running or
        open, and it can be attached again.

        What was sent before is given a short time to leave, and that time is bounded whatever the
        peers do. Safe to repeat, and without an effect for a cluster that is not attached.
        """
        ...

    def send(self, cluster: str, to: Member, parts: Sequence[bytes]) -> None:
        """Send the concatenation of ``parts`` as one message to a member.

        Never blocks and never raises, whatever the member's address is and whether the cluster is
        attached or not: what cannot be sent soon is dropped whole and counted. What waits for one
        peer is bounded, and keeps no other peer waiting. A peer that was away is tried again, after
        pauses that have a limit.
        """
        ...

    @property
    def max_message_bytes(self) -> int:
        """The largest message it carries. A participant refuses a transport that carries less than
        its own ``max_message_bytes``."""
        ...

    def statistics(self) -> dict[str, int]:
        """Counters since the start, by name: frames sent, dropped, refused and why."""
        ...


@runtime_checkable
class AddressedTransport(Protocol):
    """A transport that knows what an address is, and why nobody is reached at one. Without these
    two a participant takes any short text for an address, and tells less when nobody answers."""

    def check_address(self, address: str, *, own: bool = False) -> None:
        """See whether a member could be reached at an address; asks nobody.

        Arguments:
            own: Whether it is that of the member that this transport is for, which may stay alone
                and then needs no port that others know.

        Raises:
            TransportError: naming the address and what is wrong with it.
        """
        ...

    def obstacle(self, cluster: str, to: Member) -> str:
        """Why what was sent to a member last does not arrive; empty where nothing is known to stand
        against it."""
        ...


@runtime_checkable
class QueueingTransport(Protocol):
    """A transport that tells what waits in its queues. Without this a participant may send again
    what has not left yet."""

    def backlog_seconds(self, cluster: str, to: Member) -> float:
        """For how long the oldest message of a cluster to a member has been waiting to leave; 0
        where none waits."""
        ...


def check_address(transport: Transport | None, address: object, *, own: bool = False) -> None:
    """Refuse what is no address at which others reach a member.

    Arguments:
        transport: What would carry messages there, if that is known.
        own: As for ``AddressedTransport.check_address``.

    Raises:
        TransportError: naming it, and what is wrong with it.
    """
    if transport is not None and isinstance(transport, AddressedTransport):
        transport.check_address(cast("str", address), own=own)
    elif objection := objection_to_address(address):
        raise TransportError(objection)


class ClientHandler(Protocol):
    """Where a participant answers calls of clients that are no members. Used in the event loop."""

    async def answer(self, call: Call, caller: str = "") -> object:
        """Do what a call asks for, and return plain data (see ``calls``). Whether the caller may
        ask is for the transport to judge, before (``calls.permission``).

        Arguments:
            caller: Who asks, as a certificate has *proven* it (``tls.caller_in``), the same through
                every transport and after a renewal; empty where nothing is proven.

        Raises:
            ConsensusError: as the method of ``Participant`` that does the same.
        """
        ...


@runtime_checkable
class ServingTransport(Protocol):
    """A transport that carries the calls of clients, too."""

    def serve(self, cluster: str, desk: ClientHandler) -> None:
        """Answer clients that name this cluster by its desk, until it is detached. Called once
        after each ``attach``."""
        ...


Desk = ClientHandler
"""The released name of ``ClientHandler``."""

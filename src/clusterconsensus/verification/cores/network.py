"""The links between the members of the core harness, and the packets in flight on them.

Every message is encoded and decoded, so a message that cannot be serialized fails here.
"""

from dataclasses import replace

import msgspec

from clusterconsensus.consensus.messages import Message
from clusterconsensus.consensus.types import (
    Incarnation,
)
from clusterconsensus.verification.cores.member import Member
from clusterconsensus.verification.cores.recorder import Packet, Transcript

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Message).decode


class Network:
    """A queue of packets for each direction between two members. ``Cluster`` delivers them."""

    def __init__(self, members: dict[Incarnation, Member], transcript: Transcript) -> None:
        self.members = members
        self.transcript = transcript
        self.links: dict[tuple[str, str], list[Packet]] = {}
        self.cuts: set[tuple[str, str]] = set()

    def send(self, source: Member, target: Member, packet: Packet) -> None:
        is_cut = (source.id, target.id) in self.cuts
        packet = replace(packet, to=target.name)
        if self.transcript.notes is not None:
            packet = self.transcript.notes.sent(source.id, target.id, packet)
            if is_cut:
                self.transcript.notes.ended(target.id, packet, "cut")
        if not is_cut:
            self.links.setdefault((source.id, target.id), []).append(packet)

    def post_packet(self, member: Member, to: Incarnation, message: Message) -> None:
        packet = Packet(member.name, encode(message), type(message).__name__.lower())
        self.send(member, self.members[to], packet)

    def cut(self, source: str, target: str, *, both: bool = True) -> None:
        """Drop all messages on a link from now on, including those in flight."""
        for link in [(source, target), (target, source)] if both else [(source, target)]:
            self.cuts.add(link)
            lost = self.links.pop(link, [])
            if self.transcript.notes is not None:
                self.transcript.notes.cut(*link)
                for packet in lost:
                    self.transcript.notes.ended(link[1], packet, "cut")

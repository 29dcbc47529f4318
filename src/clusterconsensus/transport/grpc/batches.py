"""Parcels: what stands on a call between two members, as bytes.

A protocol buffer is its fields one after the other, so a parcel is put together from pieces that
are serialized once: who speaks to whom, which seldom changes, and the message itself, which a
master sends to several members. Nothing is serialized again because it goes to one more of them, or
because it travels with others.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Protocol

import msgspec
from google.protobuf.message import DecodeError

from clusterconsensus.checksum import crc32
from clusterconsensus.consensus.types import Member
from clusterconsensus.transport import envelope
from clusterconsensus.transport.envelope import EnvelopeError
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.grpc import members_pb2 as pb
from clusterconsensus.transport.grpc.conversion import (
    ConversionError,
    header_from_proto,
    header_to_proto,
    message_from_proto,
    message_to_proto,
)

MAX_KNOWN_HEADERS = 1_024
GROWTH = 3
"""A message takes at most so many times the space as a protocol buffer that it takes as a letter:
an empty outcome is the worst."""

_LETTERS = pb.Content.LETTERS_FIELD_NUMBER
_MESSAGE = pb.Letter.MESSAGE_FIELD_NUMBER
_CONTENT = pb.Parcel.CONTENT_FIELD_NUMBER


def _beginning(field: int, size: int) -> bytes:
    """What stands before a field that holds ``size`` bytes: its number and type, and the size,
    seven bits at a time."""
    written = bytearray((field << 3 | 2,))
    while size > 0x7F:
        written.append(size & 0x7F | 0x80)
        size >>= 7
    written.append(size)
    return bytes(written)


class Stream(Protocol):
    """Either end of a call."""

    def read(self) -> Awaitable[object]:
        """The next message, or gRPC's own sign for the end."""
        ...


class Packer:
    """Turns what members send into letters. One for each transport."""

    def __init__(self) -> None:
        self._heads: dict[tuple[str, bytes], bytes] = {}
        self._last: tuple[bytes | None, bytes] = (None, b"")
        """The message that was serialized last: a master sends one to several members in a row."""

    def pack(self, cluster: str, parts: Sequence[bytes]) -> tuple[bytes, bytes]:
        """A letter, as pieces of a ``Content``.

        Raises:
            EnvelopeError: these bytes are no message.
        """
        if len(parts) == 2 and len(parts[0]) == _header_bytes(parts[0]):
            header, body = parts
        else:
            whole = b"".join(parts)
            size = _header_bytes(whole)
            header, body = whole[:size], whole[size:]
        head = self._heads.get((cluster, header))
        if head is None:
            head = self._head(cluster, header)
        if body is not self._last[0]:
            self._last = (body, _serialize(body))
        message = self._last[1]
        inner = head + _beginning(_MESSAGE, len(message))
        return _beginning(_LETTERS, len(inner) + len(message)) + inner, message

    def _head(self, cluster: str, header: bytes) -> bytes:
        try:
            known = envelope.decode_header(header[2:])
        except envelope.UNDECODABLE as error:
            raise EnvelopeError(f"a message without a header: {error}") from None
        head = pb.Letter(cluster=cluster, header=header_to_proto(known)).SerializeToString()
        if len(self._heads) >= MAX_KNOWN_HEADERS:
            self._heads.clear()
        self._heads[cluster, header] = head
        return head


def _header_bytes(data: bytes) -> int:
    """How long a header is, with its length before it."""
    return 2 + int.from_bytes(data[:2], "big")


def _serialize(body: bytes) -> bytes:
    try:
        message = envelope.decode_message(body)
    except envelope.UNDECODABLE as error:
        raise EnvelopeError(f"{len(body)} bytes are no message: {error}") from None
    try:
        return message_to_proto(message).SerializeToString()
    except ValueError as error:
        kind = type(message).__name__
        raise EnvelopeError(f"a {kind} does not fit its protocol buffer: {error}") from None


def parcel(content: bytes) -> bytes:
    """A serialized ``Parcel`` with this content."""
    return b"".join(
        (
            _beginning(_CONTENT, len(content)),
            content,
            pb.Parcel(crc32=crc32(content)).SerializeToString(),
        )
    )


async def received(stream: Stream) -> bytes | None:
    """What comes next on a call; None at its end."""
    data = await stream.read()
    return data if isinstance(data, bytes) else None


def unpack(data: bytes) -> pb.Content:
    """What a serialized parcel holds.

    Raises:
        FrameError: it is none, or was damaged on the way.
    """
    try:
        found = pb.Parcel.FromString(data)
        if crc32(found.content) != found.crc32:
            raise FrameError(Fault.CHECKSUM, f"a parcel of {len(data)} bytes fails its checksum")
        return pb.Content.FromString(found.content)
    except DecodeError:
        raise FrameError(Fault.MALFORMED, f"{len(data)} bytes are no parcel") from None


class Source(msgspec.Struct, frozen=True):
    """Who speaks, according to a header; and that header, as it stands before each message."""

    member: Member
    header: bytes


class Reader:
    """Turns letters into what was sent. One for each call, so that it remembers who speaks there.

    Arguments:
        limit: The largest message, in bytes.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._sources: dict[bytes, Source] = {}

    def source(self, found: pb.Letter) -> Source:
        """Who a letter is from.

        Raises:
            FrameError: no header is that long.
        """
        key = found.header.SerializeToString()
        source = self._sources.get(key)
        if source is None:
            header = header_from_proto(found.header)
            try:
                packed = envelope.packed(header)
            except OverflowError:
                raise FrameError(Fault.MALFORMED, f"a header of {len(key)} bytes") from None
            source = Source(Member(header.source_id, header.source_address), packed)
            if len(self._sources) >= MAX_KNOWN_HEADERS:
                self._sources.clear()
            self._sources[key] = source
        return source

    def message(self, source: Source, found: pb.Letter) -> bytes:
        """The message in a letter, the very bytes that were sent.

        Raises:
            FrameError: there is none, or it is too large.
        """
        try:
            data = source.header + envelope.encode(message_from_proto(found.message))
        except ConversionError as error:
            raise FrameError(Fault.MALFORMED, str(error)) from None
        if len(data) > self._limit:
            raise FrameError(
                Fault.OVERSIZED, f"a message of {len(data)} bytes is above the limit {self._limit}"
            )
        return data

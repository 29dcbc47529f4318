"""Encoding and decoding of the message batches (``Parcel``) that members stream over gRPC.

A serialized protocol buffer is a concatenation of its fields, so a batch is assembled from cached
fragments: the header, which rarely changes, and the message, which a master sends to several
members. Neither is serialized again for another recipient or batch.
"""

from collections.abc import Awaitable, Sequence
from typing import Protocol

import msgspec
from google.protobuf.message import DecodeError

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
from clusterconsensus.util.checksum import crc32

MAX_KNOWN_HEADERS = 1_024
GROWTH = 3
"""The maximum size ratio of a protocol buffer to its envelope. Empty outcomes are the worst
case.
"""

_LETTERS = pb.Content.LETTERS_FIELD_NUMBER
_MESSAGE = pb.Letter.MESSAGE_FIELD_NUMBER
_CONTENT = pb.Parcel.CONTENT_FIELD_NUMBER


def _field_prefix(field: int, size: int) -> bytes:
    """Return the tag and varint length that precede a protocol buffer field of ``size`` bytes."""
    written = bytearray((field << 3 | 2,))
    while size > 0x7F:
        written.append(size & 0x7F | 0x80)
        size >>= 7
    written.append(size)
    return bytes(written)


class Stream(Protocol):
    """The readable side of a streaming gRPC call, on the client or the server."""

    def read(self) -> Awaitable[object]:
        """Return the next message, or gRPC's EOF marker."""


class Packer:
    """A caching encoder from envelopes to ``Letter`` protocol buffers. One per transport."""

    def __init__(self) -> None:
        self._heads: dict[tuple[str, bytes], bytes] = {}
        self._last: tuple[bytes | None, bytes] = (None, b"")
        """The message that was serialized last: a master sends one to several members in a row."""

    def pack(self, cluster: str, parts: Sequence[bytes]) -> tuple[bytes, bytes]:
        """Encode an envelope as two buffers that together form one entry of ``Content.letters``.

        Raises:
            EnvelopeError: the bytes are not a valid envelope.
        """
        if len(parts) == 2 and len(parts[0]) == _header_bytes(parts[0]):
            header, body = parts
        else:
            joined = b"".join(parts)
            size = _header_bytes(joined)
            header, body = joined[:size], joined[size:]
        head = self._heads.get((cluster, header))
        if head is None:
            head = self._head(cluster, header)
        if body is not self._last[0]:
            self._last = (body, _serialize(body))
        message = self._last[1]
        inner = head + _field_prefix(_MESSAGE, len(message))
        return _field_prefix(_LETTERS, len(inner) + len(message)) + inner, message

    def _head(self, cluster: str, header: bytes) -> bytes:
        try:
            decoded = envelope.decode_header(header[2:])
        except envelope.UNDECODABLE as error:
            raise EnvelopeError(f"invalid message header: {error}") from None
        head = pb.Letter(cluster=cluster, header=header_to_proto(decoded)).SerializeToString()
        if len(self._heads) >= MAX_KNOWN_HEADERS:
            self._heads.clear()
        self._heads[cluster, header] = head
        return head


def _header_bytes(data: bytes) -> int:
    """Return the size of an envelope's header, including its length prefix."""
    return 2 + int.from_bytes(data[:2], "big")


def _serialize(body: bytes) -> bytes:
    try:
        message = envelope.decode_message(body)
    except envelope.UNDECODABLE as error:
        raise EnvelopeError(f"{len(body)} bytes are not a valid message: {error}") from None
    try:
        return message_to_proto(message).SerializeToString()
    except ValueError as error:
        kind = type(message).__name__
        raise EnvelopeError(f"a {kind} does not fit its protocol buffer: {error}") from None


def wrap_batch(content: bytes) -> bytes:
    """Wrap a serialized ``Content`` in a checksummed ``Parcel``."""
    return b"".join(
        (
            _field_prefix(_CONTENT, len(content)),
            content,
            pb.Parcel(crc32=crc32(content)).SerializeToString(),
        )
    )


async def read_message(stream: Stream) -> bytes | None:
    """Return the next message of a stream, or None at its end."""
    data = await stream.read()
    return data if isinstance(data, bytes) else None


def unpack(data: bytes) -> pb.Content:
    """Verify a serialized ``Parcel`` and return its content.

    Raises:
        FrameError: the data is malformed or fails its checksum.
    """
    try:
        batch = pb.Parcel.FromString(data)
        if crc32(batch.content) != batch.crc32:
            raise FrameError(Fault.CHECKSUM, f"a batch of {len(data)} bytes fails its checksum")
        return pb.Content.FromString(batch.content)
    except DecodeError:
        raise FrameError(
            Fault.MALFORMED, f"{len(data)} bytes are not a valid Parcel message"
        ) from None


class Source(msgspec.Struct, frozen=True):
    """The sender that a header names, and that header encoded for an envelope."""

    member: Member
    header: bytes


class Reader:
    """A decoder from ``Letter`` protocol buffers to envelopes. One per call; caches headers.

    Arguments:
        limit: The largest message, in bytes.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._sources: dict[bytes, Source] = {}

    def source(self, letter: pb.Letter) -> Source:
        """Return the sender of a ``Letter``.

        Raises:
            FrameError: the header is too long.
        """
        key = letter.header.SerializeToString()
        source = self._sources.get(key)
        if source is None:
            header = header_from_proto(letter.header)
            try:
                packed = envelope.packed(header)
            except OverflowError:
                raise FrameError(
                    Fault.MALFORMED, f"a header of {len(key)} bytes is too long"
                ) from None
            source = Source(Member(header.source_id, header.source_address), packed)
            if len(self._sources) >= MAX_KNOWN_HEADERS:
                self._sources.clear()
            self._sources[key] = source
        return source

    def message(self, source: Source, letter: pb.Letter) -> bytes:
        """Rebuild the exact bytes of the envelope from which a ``Letter`` was made.

        Raises:
            FrameError: the message is missing, invalid or too large.
        """
        try:
            data = source.header + envelope.encode(message_from_proto(letter.message))
        except ConversionError as error:
            raise FrameError(Fault.MALFORMED, str(error)) from None
        if len(data) > self._limit:
            raise FrameError(
                Fault.OVERSIZED, f"a message of {len(data)} bytes is above the limit {self._limit}"
            )
        return data

"""The message envelope: a header with sender and recipient, followed by a protocol message.

::

    length of the header (2 bytes, big endian) | header | message

Both parts are MessagePack. Most transports treat an envelope as opaque bytes. One that re-encodes
it (JSON, protocol buffers) decodes it with ``opened``, and the receiving side reproduces the same
bytes with ``sealed``.
"""

import msgspec

from clusterconsensus.consensus.messages import Message

VERSION = 1


class Header(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message's sender and recipient. ``cluster_id`` and ``to_disk`` are empty if unknown."""

    version: int
    cluster_id: str
    source_id: str
    source_disk: str
    source_address: str
    to_id: str
    to_disk: str


class EnvelopeError(ValueError):
    """The bytes are not a valid envelope."""


encode = msgspec.msgpack.Encoder().encode
"""Encode a header or a message."""
decode_header = msgspec.msgpack.Decoder(Header).decode
decode_message = msgspec.msgpack.Decoder(Message).decode
UNDECODABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""The errors that the decoders raise. msgspec does not wrap invalid UTF-8 or excessive nesting."""


def packed(header: Header) -> bytes:
    """Encode a header with its length prefix."""
    encoded = encode(header)
    return len(encoded).to_bytes(2, "big") + encoded


def sealed(header: Header, message: Message) -> bytes:
    """Encode a header and a message as an envelope."""
    return packed(header) + encode(message)


def opened(data: bytes) -> tuple[Header, Message]:
    """Decode an envelope into its header and message.

    Raises:
        EnvelopeError: the bytes are not a valid envelope.
    """
    size = 2 + int.from_bytes(data[:2], "big")
    try:
        return decode_header(data[2:size]), decode_message(memoryview(data)[size:])
    except UNDECODABLE as error:
        raise EnvelopeError(f"{len(data)} bytes are not a valid message: {error}") from None

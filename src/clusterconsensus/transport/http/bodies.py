"""The JSON bodies of HTTP requests and responses between members.

One message is an object, several are a list of them::

    {"cluster_id": "c1", "source_id": "a", "source_disk": "f0", "source_address": "10.0.0.1:7001",
     "to_id": "b", "to_disk": "e1",
     "message": {"type": "prepare", "ballot": {"instance": 3, "owner": "a@f0"}, ...}}

Each body has a checksum, because TCP's is too weak. It also covers the cluster name. A manually
written request can specify ``none`` instead.
"""

from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

import msgspec

from clusterconsensus.consensus.types import Member
from clusterconsensus.transport import envelope
from clusterconsensus.transport.endpoint import Attachment, Counters
from clusterconsensus.transport.envelope import EnvelopeError, Header
from clusterconsensus.transport.frames import Fault, FrameError
from clusterconsensus.transport.http.json_messages import (
    JSON_FORMS,
    KINDS,
    TYPE_NAMES,
    from_json_form,
    json_form_of,
    to_json_form,
)
from clusterconsensus.transport.send_queue import WRITE_BYTES
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util.checksum import crc32

CHECKSUM_HEADER = "Clusterconsensus-Checksum"
MEMBER_HEADER = b"clusterconsensus-member"
"""In a response: the URL-encoded id of the member, which shows the sender whom it has reached."""
NO_CHECKSUM = "none"

BATCH_PATH = "messages"
"""The last path segment for a list of messages. A single message uses its ``type`` instead."""

MAX_KNOWN_HEADERS = 1_024
MAX_OBJECTS = 250_000
"""The maximum number of JSON objects in a body that is decoded message by message after an error.
Senders batch only about ``WRITE_BYTES``.
"""
GROWTH = 3
"""The approximate maximum size ratio of JSON to MessagePack."""

PackedMessage = tuple[bytes, bytes, bytes]
"""An encoded message: its type name, the JSON prefix with its header, and its own JSON."""


class JsonEnvelope[T](msgspec.Struct, kw_only=True):
    """A message together with the fields of ``transport.envelope.Header``, some optional."""

    version: int = envelope.VERSION
    cluster_id: str = ""
    source_id: str
    source_disk: str = ""
    source_address: str
    to_id: str
    to_disk: str = ""
    message: T


class _AnyObject(msgspec.Struct):
    """A struct that matches any JSON object, and thus an envelope of any version."""


class Delivery(NamedTuple):
    """A received message: its claimed sender, its type name and its envelope bytes."""

    source: Member
    type_name: str
    data: bytes


_read_all = msgspec.json.Decoder(list[JsonEnvelope[JSON_FORMS]]).decode
_read_any = msgspec.json.Decoder(JsonEnvelope[JSON_FORMS]).decode
_read_one = {
    TYPE_NAMES[kind]: msgspec.json.Decoder(JsonEnvelope[json_form_of(kind)]).decode  # type: ignore[misc]
    for kind in KINDS
}
"""Decoders by type name, so that a single message can omit its ``type`` field."""
_split = msgspec.json.Decoder(list[msgspec.Raw]).decode
_check_objects = msgspec.json.Decoder(list[_AnyObject]).decode
_UNREADABLE = (msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError)


def _split_envelopes(body: bytes) -> list[msgspec.Raw]:
    """Split a JSON list into raw envelopes, so that they can be decoded individually.

    The list may have millions of items, so this stops at the first that is not an object.

    Raises:
        ValueError: the body is not a list of objects, or has too many.
    """
    if body.count(b"{") > MAX_OBJECTS:
        raise ValueError(
            f"a message is invalid, and the body exceeds the limit of {MAX_OBJECTS} objects"
        )
    _check_objects(body)
    return _split(body)


def checksum(cluster: str, body: bytes) -> str:
    """Return the value of the checksum header for a body sent to ``cluster``."""
    return f"{crc32(body, crc32(cluster.encode())):08x}"


def max_body_bytes(max_message_bytes: int) -> int:
    """Return the body size limit that corresponds to a message size limit."""
    return GROWTH * max_message_bytes + 2 * WRITE_BYTES


class Packer:
    """A JSON encoder for envelopes. One per transport, so that a broadcast is encoded once."""

    def __init__(self) -> None:
        self._headers: dict[bytes, bytes] = {}
        self._last: tuple[bytes | None, bytes, bytes] = (None, b"", b"")

    def pack(self, parts: Sequence[bytes]) -> PackedMessage:
        """Encode an envelope as JSON.

        Raises:
            EnvelopeError: the bytes are not a valid envelope.
        """
        head, body = _split_header(parts)
        prefix = self._headers.get(head)
        if prefix is None:
            prefix = self._header(head)
        if body is not self._last[0]:
            try:
                message = envelope.decode_message(body)
                # Copy: msgspec may overallocate by a factor of two, and this may stay queued.
                text = bytes(memoryview(msgspec.json.encode(to_json_form(message))))
            except _UNREADABLE as error:
                raise EnvelopeError(f"{len(body)} bytes are not a valid message: {error}") from None
            self._last = (body, TYPE_NAMES[type(message)].encode(), text)
        return self._last[1], prefix, self._last[2]

    def _header(self, head: bytes) -> bytes:
        try:
            header = envelope.decode_header(head[2:])
        except envelope.UNDECODABLE as error:
            raise EnvelopeError(f"invalid message header: {error}") from None
        fields = msgspec.structs.asdict(header)
        prefix = msgspec.json.encode(fields)[:-1] + b',"message":'
        if len(self._headers) >= MAX_KNOWN_HEADERS:
            self._headers.clear()
        self._headers[head] = prefix
        return prefix


def _split_header(parts: Sequence[bytes]) -> tuple[bytes, bytes]:
    """Split an envelope into its length-prefixed header and its message."""
    if len(parts) == 2 and len(parts[0]) == 2 + int.from_bytes(parts[0][:2], "big"):
        return parts[0], parts[1]
    joined = b"".join(parts)
    size = 2 + int.from_bytes(joined[:2], "big")
    return joined[:size], joined[size:]


def encode_request(messages: Sequence[PackedMessage]) -> tuple[str, bytes]:
    """Return the last path segment and the body of a request with these messages."""
    if len(messages) == 1:
        type_name, prefix, text = messages[0]
        return type_name.decode(), b"".join((prefix, text, b"}"))
    return BATCH_PATH, encode_list(messages)


def encode_list(messages: Sequence[PackedMessage]) -> bytes:
    """Join encoded messages into a JSON list."""
    return b"[%s]" % b",".join(b"%s%s}" % (prefix, text) for _, prefix, text in messages)


def find_impostor(
    deliveries: Iterable[Delivery], tls: Tls | None, names: frozenset[str]
) -> Member | None:
    """Return a claimed sender that the certificate ``names`` do not authenticate, if any."""
    if tls is not None:
        for source in {delivery.source for delivery in deliveries}:
            if not tls.speaks_for(names, source.id):
                return source
    return None


def deliver(attachment: Attachment, deliveries: Iterable[Delivery], *, proven: bool) -> None:
    """Deliver messages to a cluster's receiver, batching consecutive ones by sender.

    Arguments:
        proven: Whether the senders were authenticated by certificate.
    """
    for source, group in groupby(deliveries, lambda delivery: delivery.source):
        sender = source.id if proven else None
        attachment.receive([delivery.data for delivery in group], sender)


class Reader:
    """A decoder from JSON bodies to envelopes. One per transport.

    Arguments:
        limit: The largest message, in bytes.
        counters: Counts the rejected messages.
    """

    def __init__(self, limit: int, counters: Counters) -> None:
        self._limit = limit
        self._counters = counters
        self._heads: dict[Header, bytes] = {}

    def read(self, type_name: str, body: bytes) -> list[Delivery]:
        """Decode the messages in a body.

        A message in a list that is too large or from a newer version is dropped individually.

        Arguments:
            type_name: The last segment of the request path.

        Raises:
            FrameError: the body is malformed.
        """
        body = body.removeprefix(BOM_UTF8)
        envelopes: list[JsonEnvelope[Any]]
        try:
            if type_name in _read_one:
                envelopes = [_read_one[type_name](body)]
            else:
                try:
                    envelopes = _read_all(body)
                except _UNREADABLE:
                    envelopes = list(self._readable(_split_envelopes(body)))
        except _UNREADABLE as error:
            raise FrameError(Fault.MALFORMED, f"invalid body for {type_name!r}: {error}") from None
        found = []
        for item in envelopes:
            try:
                found.append(self._delivery(item))
            except _UNREADABLE:
                self._counters.fault(Fault.MALFORMED)
        return found

    def _readable(self, texts: Iterable[msgspec.Raw]) -> Iterator[JsonEnvelope[Any]]:
        for text in texts:
            try:
                yield _read_any(text)
            except _UNREADABLE:
                self._counters.fault(Fault.MALFORMED)

    def _delivery(self, item: JsonEnvelope[Any]) -> Delivery:
        header = Header(
            item.version,
            item.cluster_id,
            item.source_id,
            item.source_disk,
            item.source_address,
            item.to_id,
            item.to_disk,
        )
        head = self._heads.get(header)
        if head is None:
            head = envelope.packed(header)
            if len(self._heads) >= MAX_KNOWN_HEADERS:
                self._heads.clear()
            self._heads[header] = head
        message = from_json_form(item.message)
        data = head + envelope.encode(message)
        if len(data) > self._limit:
            raise ValueError(f"a message of {len(data)} bytes is above the limit {self._limit}")
        source = Member(item.source_id, item.source_address)
        return Delivery(source, TYPE_NAMES[type(message)], data)

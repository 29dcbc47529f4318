"""Large responses, which are encoded a slice at a time while they are sent.

A result only refers to the store's immutable entries. Encoding copies them, so a large result stays
unencoded until there is memory for it, and never blocks the event loop for longer than one slice.
"""

from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from google.protobuf.message import Message

from clusterconsensus.etcd import json_codec
from clusterconsensus.etcd.budget import TimeSlicer
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.schema import messages

SMALL_BYTES = 32 * 1024
"""A response up to this size is encoded at once."""

SLICE_BYTES = 128 * 1024

BUFFER_BYTES = 8 * 1024 * 1024
"""The most encoded data that one response keeps in memory, apart from its current slice."""

ITEM_BYTES = 128
"""The size that each list item counts for, in addition to its keys and values."""

REFERENCE_BYTES = 8

MAX_MESSAGE_BYTES = 2**31 - 1
"""The largest message that protobuf can decode."""


class Sliced(NamedTuple):
    """A response with one long list, or one large entry.

    Attributes:
        head: The message without the list.
        field: The name of the list; empty for an entry, which is a single slice.
        slices: Yields the list as messages of the type of ``head``. For a transaction, it yields
            the field name in ``ResponseOp`` and the response of each operation.
        buffer_bytes: An estimate of the memory needed to encode it.
        retained_bytes: An estimate of the memory that it occupies before it is encoded.
    """

    head: Message
    field: str
    slices: Callable[[], Iterator[Message | tuple[str, Response]]]
    buffer_bytes: int
    retained_bytes: int


Response = Message | Sliced


def buffer_bytes(sizes: Iterable[int]) -> int:
    """Return the sum of ``sizes``, but stop counting at ``BUFFER_BYTES``."""
    total = 0
    for size in sizes:
        total += size
        if total >= BUFFER_BYTES:
            return BUFFER_BYTES
    return total


def split[ItemT](
    items: Sequence[ItemT], size_of: Callable[[ItemT], int], limit: int
) -> Iterator[Sequence[ItemT]]:
    """Yield runs of items of at most ``limit`` bytes. A larger item is a run of its own."""
    start = total = 0
    for index, size in enumerate(map(size_of, items)):
        if total and total + size > limit:
            yield items[start:index]
            start, total = index, 0
        total += size
    if items:
        yield items[start:]


def with_list[ItemT](
    head: Message,
    field: str,
    items: Sequence[ItemT],
    size_of: Callable[[ItemT], int],
    extend: Callable[[Any, Sequence[ItemT]], None],
    retained_per_item: int = REFERENCE_BYTES,
) -> Response:
    """Return ``head`` with a list in ``field``, to which ``extend`` appends the items."""
    size = buffer_bytes(map(size_of, items))
    if size <= SMALL_BYTES:
        extend(getattr(head, field), items)
        return head

    def slices() -> Iterator[Message]:
        for run in split(items, size_of, SLICE_BYTES):
            message = type(head)()
            extend(getattr(message, field), run)
            yield message

    return Sliced(head, field, slices, size, retained_per_item * len(items))


def with_entry(head: Message, size: int, make: Callable[[], Message]) -> Response:
    """Return ``head`` merged with the message of about ``size`` bytes that ``make`` returns."""
    if size <= SMALL_BYTES:
        head.MergeFrom(make())
        return head
    return Sliced(head, "", lambda: iter([make()]), size, REFERENCE_BYTES)


def json_chunks(response: Response) -> Iterator[bytes]:
    """Yield the JSON document of a response in chunks."""
    if not isinstance(response, Sliced):
        yield json_codec.encode(response)
        return
    if not response.field:
        [entry] = response.slices()
        assert isinstance(entry, Message)
        yield json_codec.encode(response.head)[:-1] + b"," + json_codec.encode(entry)[1:]
        return
    opening = b'"%s":[' % response.field.encode()
    yield json_codec.encode(response.head)[:-1] + b"," + opening  # every head has a header
    separator = b""
    for part in response.slices():
        if isinstance(part, tuple):
            yield b'%s{"%s":' % (separator, part[0].encode())
            yield from json_chunks(part[1])
            yield b"}"
        else:
            yield separator + json_codec.encode(part)[1 + len(opening) : -len(b"]}")]
        separator = b","
    yield b"]}"


def grpc_prefix(size: int) -> bytes:
    """Return the bytes that precede an uncompressed gRPC message."""
    return b"\0" + size.to_bytes(4, "big")


async def grpc_chunks(response: Sliced, slicer: TimeSlicer) -> AsyncGenerator[bytes]:
    """Yield the gRPC message of a response in chunks.

    The message and each nested response begin with their length, so a first pass measures them.
    A response above ``BUFFER_BYTES`` is then encoded again instead of being kept.
    """
    prefixes: list[bytearray] = []

    def new_prefix() -> bytearray:
        prefixes.append(bytearray())
        return prefixes[-1]

    kept, size = [], 0
    for chunk in _protobuf_chunks(response, new_prefix):
        size += len(chunk)
        if size <= BUFFER_BYTES:
            kept.append(chunk)
        else:
            kept.clear()
        await slicer.pace()
    size += sum(map(len, prefixes))
    if size > MAX_MESSAGE_BYTES:
        raise EtcdError(
            Code.RESOURCE_EXHAUSTED,
            f"grpc: trying to send message larger than max ({size} vs. {MAX_MESSAGE_BYTES})",
        )
    yield grpc_prefix(size)
    for chunk in kept or _protobuf_chunks(response, iter(prefixes).__next__):
        yield bytes(chunk)
        await slicer.pace()


def _protobuf_chunks(
    response: Response, next_prefix: Callable[[], bytearray]
) -> Generator[bytes | bytearray, None, int]:
    """Yield the encoding of a response and return its size.

    Concatenated messages merge, so slices need no framing. The prefix of a nested response is
    yielded before it and filled in after it.
    """
    data = (response.head if isinstance(response, Sliced) else response).SerializeToString()
    size = len(data)
    yield data
    for part in response.slices() if isinstance(response, Sliced) else ():
        if isinstance(part, tuple):
            yield (prefix := next_prefix())
            nested = yield from _protobuf_chunks(part[1], next_prefix)
            inner = _field_prefix(messages.ResponseOp, part[0], nested)
            outer = _field_prefix(messages.TxnResponse, "responses", len(inner) + nested)
            prefix[:] = outer + inner
            size += len(prefix) + nested
        else:
            data = part.SerializeToString()
            size += len(data)
            yield data
    return size


def _field_prefix(kind: type[Message], field: str, size: int) -> bytearray:
    """Return the tag and the varint length of a field whose number is below 16."""
    prefix = bytearray([kind.DESCRIPTOR.fields_by_name[field].number << 3 | 2])
    while size >= 0x80:
        prefix.append(size & 0x7F | 0x80)
        size >>= 7
    prefix.append(size)
    return prefix

"""The binary responses of a store, and the requests of its watch stream.

A response is a sequence of frames: a 4-byte length and a MessagePack struct. Large results span
many frames, so that neither side blocks its event loop. Requests are JSON, apart from their
large values; see ``transport.attachments``.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from clusterconsensus.calls import Failure
from clusterconsensus.client.connector import ResponseLostError
from clusterconsensus.store.model.operations import (
    Event,
    KeyValue,
    RangeResult,
    Result,
    TransactionResult,
)

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]

SLICE_BYTES = 256 * 1024
"""Roughly how much is encoded or decoded in one iteration of the event loop."""
ENTRY_BYTES = 64
"""The overhead in bytes that an entry adds to a slice, besides its key and value."""
LENGTH_BYTES = 4
"""The size of the length with which each frame begins."""
MAX_FRAME_BYTES = 64 * 1024 * 1024
MAX_WATCHES = 100_000
"""Watches of one client."""


class WatchRequest(msgspec.Struct, frozen=True):
    """Opens a stream, or changes the watches of an open one. An update returns the JSON ``false``
    if this member does not have the stream."""

    stream: Annotated[str, msgspec.Meta(max_length=64)]
    """A random name, chosen by the client."""
    open: bool = False
    add: Sequence[tuple[Number, bytes, bytes, Number]] = ()
    """The id, key, range end and first revision of each new watch. Ids must increase."""
    remove: Sequence[Number] = ()
    sent_at: float | None = None
    """The time by the client's clock, if it wants ``Progress.current_at``."""


class _Frame(msgspec.Struct, frozen=True, array_like=True, tag=str.lower):
    pass


class Failed(_Frame, frozen=True):
    """The error of one change, of one watch, or of the whole stream (``watch`` is 0)."""

    failure: Failure
    watch: int = 0


class Keys(_Frame, frozen=True):
    """Entries of a range in the final ``Results``. Ranges are numbered depth first."""

    range: int
    kvs: tuple[KeyValue, ...]


class Results(_Frame, frozen=True):
    """The last frame of the response to a submit or a read."""

    results: list[Result | Failed]


class Events(_Frame, frozen=True):
    """One revision of one watch. With ``more``, the next frame continues it."""

    watch: int
    revision: int
    events: tuple[Event, ...]
    more: bool = False
    first_waiter: tuple[bytes, int] | None = None
    """If the watch's only key was deleted: the key and token now first in its wait queue."""


class Progress(_Frame, frozen=True):
    """The heartbeat of a stream: the member is current, and has sent everything up to ``revision``
    for the watches with ids up to ``last_watch``."""

    revision: int
    last_watch: int
    current_at: float | None = None
    """That includes every change acknowledged before this time, by the client's clock."""


Frame = Failed | Keys | Results | Events | Progress

_TYPES_WITH_RANGES = frozenset({RangeResult, TransactionResult})

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Frame).decode


def encode(frame: Frame) -> bytes:
    """Return a frame with its length."""
    data = _encode(frame)
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


def _decode_frame(data: bytes | bytearray) -> Frame:
    try:
        frame: Frame = _decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise ResponseLostError(f"corrupt frame: {error}") from None
    return frame


class FrameReader:
    """Decodes frames from chunks of any size."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, chunk: bytes) -> Iterator[Frame]:
        """Yield the frames that a chunk completes; raises ``ResponseLostError`` if corrupt."""
        buffer = self._buffer
        buffer += chunk
        while len(buffer) >= LENGTH_BYTES:
            end = LENGTH_BYTES + int.from_bytes(buffer[:LENGTH_BYTES], "big")
            if end > MAX_FRAME_BYTES:
                raise ResponseLostError(f"a frame of {end} bytes exceeds {MAX_FRAME_BYTES}")
            if len(buffer) < end:
                return
            frame = _decode_frame(buffer[LENGTH_BYTES:end])
            del buffer[:end]
            yield frame


def entry_bytes(kv: KeyValue) -> int:
    """Estimate the encoded size of an entry."""
    return ENTRY_BYTES + len(kv.key) + len(kv.value)


def event_bytes(event: Event) -> int:
    """Estimate the encoded size of an event."""
    return entry_bytes(event.kv) + (0 if event.previous is None else entry_bytes(event.previous))


def slices[ItemT](
    items: tuple[ItemT, ...], size_of: Callable[[ItemT], int]
) -> Iterator[tuple[ItemT, ...]]:
    """Split items into runs of about ``SLICE_BYTES``, so that no frame blocks the event loop."""
    start = 0
    size = 0
    for end, item_size in enumerate(map(size_of, items), 1):
        size += item_size
        if size >= SLICE_BYTES:
            yield items[start:end]
            start = end
            size = 0
    if size:
        yield items[start:]


def encode_events(
    watch: int,
    revision: int,
    events: tuple[Event, ...],
    first_waiter: tuple[bytes, int] | None = None,
) -> Iterator[bytes]:
    """Yield the frames that send one revision's events to the watch with the id ``watch``.

    All but the last are marked with ``more``. ``first_waiter`` is the key and the token that are
    now first in a wait queue, if the watched key has left that queue.
    """
    events_left = len(events)
    for part in slices(events, event_bytes):
        events_left -= len(part)
        yield encode(Events(watch, revision, part, more=events_left > 0, first_waiter=first_waiter))


def encode_results(results: Sequence[Any]) -> Iterator[bytes]:
    """Yield the frames of a response.

    Ranges can be large, so their keys come first, in slices that carry the number of their range.
    The last frame has the results without those keys.
    """
    if _TYPES_WITH_RANGES.isdisjoint(map(type, results)):  # no keys, so one frame is enough
        yield encode(Results(list(results)))
        return
    ranges: list[tuple[KeyValue, ...]] = []

    def detach(result: RangeResult) -> RangeResult:
        """Move a range's keys to ``ranges``, and return the range without them."""
        ranges.append(result.kvs)
        return replace(result, kvs=())

    without_keys = [_map_ranges(result, detach) for result in results]
    for number, kvs in enumerate(ranges):
        for part in slices(kvs, entry_bytes):
            yield encode(Keys(number, part))
    yield encode(Results(without_keys))


async def decode_results(body: bytes) -> list[Any]:
    """Decode the frames of a response into its results, with pauses for the event loop.

    The keys of ranges arrive in frames of their own, and are put back into the results of the last
    frame. Raises ``ResponseLostError`` if the response is corrupt or incomplete.
    """
    # The usual response is one small frame: its length, and results without any keys.
    first_frame_end = LENGTH_BYTES + int.from_bytes(body[:LENGTH_BYTES], "big")
    is_one_frame = first_frame_end == len(body) and len(body) <= SLICE_BYTES
    if is_one_frame and type(only_frame := _decode_frame(body[LENGTH_BYTES:])) is Results:
        return only_frame.results
    reader = FrameReader()
    range_numbers = count()
    keys_by_range: dict[int, list[KeyValue]] = {}

    def attach(result: RangeResult) -> RangeResult:
        """Give a range its keys back. Ranges are visited in the order of their numbers."""
        return replace(result, kvs=tuple(keys_by_range.get(next(range_numbers), ())))

    for start in range(0, len(body), SLICE_BYTES):
        if start:  # let other tasks run between two slices
            await asyncio.sleep(0)
        for frame in reader.feed(body[start : start + SLICE_BYTES]):
            if type(frame) is Keys:
                keys_by_range.setdefault(frame.range, []).extend(frame.kvs)
            elif type(frame) is Results:
                return [_map_ranges(result, attach) for result in frame.results]
    raise ResponseLostError("the response is incomplete")


def _map_ranges(result: Any, convert: Callable[[RangeResult], RangeResult]) -> Any:
    """Return a result with ``convert`` applied to each of its ranges, depth first."""
    if type(result) is RangeResult:
        return convert(result)
    if type(result) is TransactionResult:
        nested = tuple([_map_ranges(each, convert) for each in result.responses])
        return replace(result, responses=nested)
    return result

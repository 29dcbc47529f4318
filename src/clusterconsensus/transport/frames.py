"""The wire format of the TCP transport: preamble, frames and control messages.

Each direction of a stream starts with a fixed eight-byte preamble, a magic string and a version, so
that another protocol or version is detected before any data is trusted. A sequence of *frames*
follows::

    length u32 | crc u32 | channel u32 | content (length bytes)      all numbers big-endian

``crc`` is the CRC-32 of the content, seeded with the channel number, so it detects a flipped bit in
either. A flipped bit in ``length`` changes the content and is detected too. ``length`` is checked
against a limit before any memory is allocated.

Channel 0 carries the *control messages* below, in msgpack. Every other channel belongs to one
cluster: the dialer announces it with ``Open``, and its content is a participant's message, opaque
here. Streams are used in one direction: the dialer sends ``Hello``, ``Open``, ``Close`` and
messages; the listener answers with ``Welcome``, ``Refused`` and ``Accepted`` only.

``FrameParser`` splits received bytes into frames. It does no I/O, owns the receive buffer, and
raises only ``FrameError`` for any input.
"""

from collections.abc import Sequence
from enum import StrEnum
from struct import Struct

import msgspec

from clusterconsensus.util.checksum import LARGE_BYTES, crc32, small_crc32

MAGIC = b"CLCONS"
VERSION = 1
PREAMBLE_BYTES = len(MAGIC) + 2
HEADER = Struct(">III")
HEADER_BYTES = HEADER.size
CONTROL = 0
"""The channel of the control messages."""
MAX_CHANNEL = 0xFFFF_FFFF

MAX_CONTROL_BYTES = 4096
"""The maximum size of a control message, which also bounds buffering before a valid hello."""
MAX_NAME_BYTES = 255
"""The longest cluster name, member id, address or reason, so that a control message always fits."""
READ_BYTES = 256 * 1024
"""The receive buffer size after the handshake. Its memory pages are touched only when used."""
JOINED_BYTES = 4096
"""Shorter frames are joined into one buffer: the copy is cheaper than several checksum calls."""
TLS_PROBE_START = b"\x16\x03\x02"
"""Begins a probe for TLS: a handshake record that is labelled TLS 1.1. Servers ignore that label in
a first record, and real clients write 1.0 or 1.2, so a plain listener can recognize the probe."""
_MIN_ROOM_BYTES = 4096


class Fault(StrEnum):
    """The reason why data from a peer was rejected."""

    FOREIGN = "foreign"
    """The stream does not start with this protocol's magic string."""
    VERSION = "version"
    """The peer uses another version of this protocol."""
    OVERSIZED = "oversized"
    """A frame is longer than its limit."""
    CHECKSUM = "checksum"
    """A frame's content does not match its checksum."""
    MALFORMED = "malformed"
    """A control message cannot be decoded, is out of place, or names a channel that is not open."""
    TRUNCATED = "truncated"
    """The stream ended inside a frame."""


Frame = tuple[int, bytes]
"""A channel and its content; a plain pair, for speed."""


class FrameError(Exception):
    """A protocol error after which the stream cannot be read any further.

    ``fault`` classifies the error for the counters. ``frames`` holds the valid frames that preceded
    it in the same read.
    """

    def __init__(self, fault: Fault, detail: str, frames: list[Frame] | None = None):
        super().__init__(detail)
        self.fault = fault
        self.detail = detail
        self.frames = frames or []


class TlsProbeError(FrameError):
    """The stream is a plain peer's probe for TLS, and so no sign of a wrong configuration."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The dialer's first message.

    ``address`` is its listen address, for diagnostics. ``run`` is chosen randomly whenever the
    transport starts, and distinguishes a reconnection from a restart.
    """

    address: str
    run: int


class Open(msgspec.Struct, frozen=True, array_like=True, tag="open"):
    """The dialer announces a channel: messages on it are for ``cluster`` and come from the member
    ``id`` that is reached at ``address``. May be repeated after a refusal."""

    channel: int
    cluster: str
    id: str
    address: str


class Close(msgspec.Struct, frozen=True, array_like=True, tag="close"):
    """The dialer closes a channel because its cluster was detached."""

    channel: int


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag="welcome"):
    """The listener's response to ``Hello``, after which the dialer may send messages."""

    address: str


class Refused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    """The listener rejects a channel. Channel 0 rejects the connection, which is then closed."""

    channel: int
    reason: str


class Accepted(msgspec.Struct, frozen=True, array_like=True, tag="accepted"):
    """The listener accepts a channel, at once or when its cluster has been attached.

    ``id`` is its member of that cluster.
    """

    channel: int
    id: str = ""


Control = Hello | Open | Close | Welcome | Refused | Accepted

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Control] = msgspec.msgpack.Decoder(Control)


def preamble(version: int = VERSION) -> bytes:
    """Return the magic string and version that start a stream."""
    return MAGIC + version.to_bytes(2, "big")


def frame(channel: int, size: int, parts: Sequence[bytes]) -> tuple[bytes, ...]:
    """Return a frame as a tuple of buffers. Its content is ``parts``, totaling ``size`` bytes.

    The parts of a large frame are not copied, so all recipients share them.
    """
    if size < JOINED_BYTES:
        content = b"".join(parts)
        return (HEADER.pack(size, small_crc32(content, channel), channel) + content,)
    crc = channel
    for part in parts:
        crc = crc32(part, crc)
    return HEADER.pack(size, crc, channel), *parts


def encode_frame(channel: int, parts: Sequence[bytes]) -> bytes:
    """Encode a frame whose content is the concatenation of ``parts``."""
    return b"".join(frame(channel, sum(map(len, parts)), parts))


def encode_control(message: Control) -> bytes:
    """Encode a control message as a frame."""
    return encode_frame(CONTROL, (_encoder.encode(message),))


def decode_control(content: bytes) -> Control:
    """Decode a control message.

    Raises:
        FrameError: the message is malformed, or its channel number is out of range.
    """
    try:
        message = _decoder.decode(content)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise FrameError(Fault.MALFORMED, f"a control message cannot be decoded: {error}") from None
    if isinstance(message, Open | Close | Accepted) and not 0 < message.channel <= MAX_CHANNEL:
        raise FrameError(Fault.MALFORMED, f"invalid channel number {message.channel}")
    return message


class FrameParser:
    """An incremental parser that splits a byte stream into frames.

    The caller reads into ``buffer()`` and then calls ``advance(count)``. The buffer is reused. It
    grows only for a frame that does not fit, and only to a multiple of the bytes already received,
    so a false length allocates nothing and copying stays linear.

    Arguments:
        limit: The maximum content size of a frame, in bytes. It may be changed between calls.
        read_bytes: The normal size of the buffer.
    """

    __slots__ = ("_buffer", "_end", "_greeted", "_need", "_start", "_view", "limit", "read_bytes")

    def __init__(self, limit: int, read_bytes: int = _MIN_ROOM_BYTES) -> None:
        self.limit = limit
        self.read_bytes = read_bytes
        self._buffer = bytearray(read_bytes)
        self._view = memoryview(self._buffer)
        self._start = 0
        self._end = 0
        self._need = 0
        """The total size of the incomplete frame, including its header; 0 if unknown."""
        self._greeted = False

    @property
    def partial(self) -> int:
        """The number of buffered bytes of an incomplete frame."""
        return self._end - self._start

    def buffer(self, sizehint: int = -1) -> memoryview:
        """Return a nonempty buffer for the next read. Usable as asyncio's ``get_buffer``."""
        start, end = self._start, self._end
        capacity = len(self._buffer)
        if start == end:
            if start:
                self._start = self._end = end = 0
            if capacity != self.read_bytes:
                self._move_to_front(self.read_bytes)
        elif start + self._need > capacity or capacity - end < _MIN_ROOM_BYTES:
            buffered = end - start
            wanted = max(min(self._need, 4 * buffered), buffered + _MIN_ROOM_BYTES, self.read_bytes)
            self._move_to_front(wanted if wanted > capacity else capacity)
            end = buffered
        return self._view[end:] if end else self._view

    def _move_to_front(self, capacity: int) -> None:
        """Move the unparsed bytes to the front of a buffer of size ``capacity``."""
        buffered = self._end - self._start
        if capacity == len(self._buffer):
            self._view[:buffered] = self._view[self._start : self._end]
        else:
            buffer = bytearray(capacity)
            buffer[:buffered] = self._view[self._start : self._end]
            self._buffer = buffer
            self._view = memoryview(buffer)
        self._start = 0
        self._end = buffered

    def advance(self, count: int) -> list[Frame]:
        """Parse ``count`` newly received bytes and return the completed frames.

        Raises:
            FrameError: the data is invalid, and the stream must be closed.
        """
        end = self._end = self._end + count
        frames: list[Frame] = []
        if not self._greeted and not self._read_preamble():
            return frames
        start = self._start
        view = self._view
        limit = self.limit
        frame_bytes = 0
        while end - start >= HEADER_BYTES:
            length, crc, channel = HEADER.unpack_from(view, start)
            if length > limit:
                raise FrameError(
                    Fault.OVERSIZED, f"a frame of {length} bytes is above the limit {limit}", frames
                )
            begin = start + HEADER_BYTES
            stop = begin + length
            if stop > end:
                frame_bytes = HEADER_BYTES + length
                break
            content = bytes(view[begin:stop])
            checksum = small_crc32 if length < LARGE_BYTES else crc32
            if checksum(content, channel) != crc:
                raise FrameError(
                    Fault.CHECKSUM, f"a frame of {length} bytes fails its checksum", frames
                )
            frames.append((channel, content))
            start = stop
        self._start = start
        self._need = frame_bytes
        return frames

    def _read_preamble(self) -> bool:
        """Return whether the preamble is complete. Raise ``FrameError`` as soon as it is wrong."""
        received = bytes(self._view[: min(self._end, PREAMBLE_BYTES)])
        magic = received[: len(MAGIC)]
        if magic != MAGIC[: len(magic)]:
            if received.startswith(TLS_PROBE_START):
                raise TlsProbeError(Fault.FOREIGN, "this side uses plain text")
            hint = ""
            if magic.startswith(b"\x16"):
                hint = ": the peer uses TLS, but this side uses plain text"
            elif magic.startswith((b"HTTP", b"GET ", b"POST")):
                hint = ": the peer uses HTTP; are the ports for members and for clients mixed up?"
            raise FrameError(
                Fault.FOREIGN, f"the stream begins with {magic!r}, not {MAGIC!r}{hint}"
            )
        if len(received) < PREAMBLE_BYTES:
            return False
        version = int.from_bytes(received[len(MAGIC) :], "big")
        if version != VERSION:
            raise FrameError(
                Fault.VERSION, f"the peer uses protocol version {version}, this side {VERSION}"
            )
        self._start = PREAMBLE_BYTES
        self._greeted = True
        return True

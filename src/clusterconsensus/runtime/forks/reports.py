"""The messages from a forked child to its member: MessagePack, each after its length."""

import struct

import msgspec

HEARTBEAT_SECONDS = 0.1
LENGTH = struct.Struct("!Q")


class Heartbeat(msgspec.Struct, tag=True):
    """A sign that the work advances."""


class Logged(msgspec.Struct, tag=True, frozen=True):
    """A warning or an error, for the member's log."""

    logger: str
    level: int
    text: str


class Chunk(msgspec.Struct, tag=True):
    """The next part of the result."""

    data: bytes


class Finished(msgspec.Struct, tag=True):
    """The end of the result. An exit status cannot show that, because the application may reap."""

    cpu_seconds: float


class Failed(msgspec.Struct, tag=True):
    """The exception that has ended the work."""

    error: str


Report = Heartbeat | Logged | Chunk | Finished | Failed

decoder: msgspec.msgpack.Decoder[Report] = msgspec.msgpack.Decoder(Report)

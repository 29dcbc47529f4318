"""The trace of a run: a hash of all events in order, and optionally a recording of them.

The hash covers every frame with its fate and time, every process start and exit, every role change,
and all actions of the fault injector and the clients. Runs with equal hashes are identical. The
hash must not depend on set order, object addresses or the Python version, so that a seed means the
same everywhere.
"""

import struct
from collections.abc import Callable
from hashlib import blake2b

import msgspec

from clusterconsensus.consensus.messages import Accept, Message
from clusterconsensus.simulation.checkers.instrumented_state import HEAD_BYTES, operation_of
from clusterconsensus.simulation.report.describe import describe
from clusterconsensus.simulation.report.recording import Fate, Recorder
from clusterconsensus.simulation.world.network import kind_of

_AT = struct.Struct("<dI")
_decode_message = msgspec.msgpack.Decoder(Message).decode

FATES: dict[str, Fate] = {
    "delivered": "delivered",
    "garbled": "garbled",
    "cut": "cut",
    "lost": "lost",
    "blocked": "lost",
    "filtered": "lost",
    "refused": "stale",
    "reset": "stale",
}


class Trace:
    """The trace of one run. It also observes the network.

    Arguments:
        recorder: Records the events for a report; None to compute only the hash.
        clock: Returns the true time in seconds.
    """

    def __init__(self, recorder: Recorder | None, clock: Callable[[], float]) -> None:
        self.recorder = recorder
        self._clock = clock
        self._hash = blake2b(digest_size=16)
        self._update = self._hash.update

    @property
    def digest(self) -> str:
        """The hash of all events so far, as 32 hexadecimal digits."""
        return self._hash.hexdigest()

    def note(self, now: float, text: str) -> None:
        """Add an event other than a frame to the hash."""
        data = text.encode("utf-8", "backslashreplace")
        self._update(_AT.pack(now, len(data)) + data)

    # -- network events

    def on_sent(self, source: str, target: str, content: bytes, repeated: bool) -> int:
        """Record that a frame was sent, and return its number."""
        if self.recorder is None:
            return 0
        kind, text = _read(content)
        return self.recorder.sent(self._clock(), kind, source, target, text, repeated=repeated)

    def on_fate(self, number: int, source: str, target: str, fate: str, frame: bytes) -> None:
        """Record whether a frame was delivered."""
        now = self._clock()
        if fate == "delivered":
            self._update(_AT.pack(now, 0) + frame)
        else:
            self.note(now, f"{fate} {source} {target}")
        if self.recorder is not None:
            self.recorder.arrived(number, now, FATES[fate])


def _read(content: bytes) -> tuple[str, Callable[[], str]]:
    """Return a message's kind for the recording, and a function that describes the message."""
    kind = kind_of(content).lower()
    body = content[2 + int.from_bytes(content[:2], "big") :]
    message = _decode_message(body)
    if isinstance(message, Accept) and not message.entries:
        kind = "heartbeat"
    return kind, lambda: describe(message, show_data)


def show_data(data: bytes) -> str:
    """Format an encoded outcome, or an encoded change with its operation prefix, as text."""
    for head, name in ((HEAD_BYTES, f"#{operation_of(data)} "), (1, "")):
        try:
            return f"{name}{msgspec.msgpack.decode(data[head:])!r}"
        except msgspec.MsgspecError, UnicodeDecodeError:
            continue
    return repr(data)

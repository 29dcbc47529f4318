"""The forms that messages take on the way: each transport's own, through its own code.

The simulated network carries frames of the TCP transport. Other transports write a message in
another form and make it again at the other end. So that they meet whatever a cluster in trouble
sends, some seeds have one of these forms: each message is written in it, read again, and compared.
What comes out are the same bytes, so a seed does the same with and without.
"""

from __future__ import annotations

from collections.abc import Callable

from clusterconsensus.transport.endpoint import Counters

Form = Callable[[bytes], bytes]
"""Writes a message and reads it again."""
Check = Callable[[bytes], None]
"""Raises for a message that does not come out as it went in."""

MAX_BYTES = 64 * 1024 * 1024


class FormError(AssertionError):
    """A message has not come out of a form as it went in."""


def as_json() -> Form:
    """The HTTP transport's."""
    from clusterconsensus.transport.http.bodies import Packer, Reader, written

    packer, reader = Packer(), Reader(MAX_BYTES, Counters())

    def carry(content: bytes) -> bytes:
        (delivery,) = reader.read(*written([packer.pack([content])]))
        return delivery.data

    return carry


def as_protocol_buffer() -> Form:
    """The gRPC transport's."""
    from clusterconsensus.transport.grpc.batches import Packer, Reader, parcel, unpack

    packer, reader = Packer(), Reader(MAX_BYTES)

    def carry(content: bytes) -> bytes:
        (found,) = unpack(parcel(b"".join(packer.pack("", [content])))).letters
        return reader.message(reader.source(found), found)

    return carry


FORMS: dict[str, Callable[[], Form]] = {"json": as_json, "protobuf": as_protocol_buffer}
EVERY = 4
"""One seed of so many has a form: it makes a run a third longer."""


def check_of(seed: int) -> Check | None:
    """The form that a seed has, checked; None where it has none, or its extra is not installed."""
    turn, left = divmod(seed, EVERY)
    if left:
        return None
    name = list(FORMS)[turn % len(FORMS)]
    try:
        return checked(name, FORMS[name]())
    except ModuleNotFoundError:
        return None


def checked(name: str, form: Form) -> Check:
    """Raises ``FormError`` for a message that this form alters."""

    def check(content: bytes) -> None:
        found = form(content)
        if found != content:
            raise FormError(f"{content!r} comes out of {name} as {found!r}")

    return check

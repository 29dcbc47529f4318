"""Round-trip checks of the HTTP and gRPC wire formats.

The simulated network carries TCP frames. To test the other formats on everything that a faulty
cluster sends, some seeds also encode and decode each message in one of them and compare the result.
The check does not affect the run.
"""

from collections.abc import Callable

from clusterconsensus.transport.endpoint import Counters
lazy from clusterconsensus.transport.http import bodies

Form = Callable[[bytes], bytes]
"""A function that encodes a message and decodes it again."""
Check = Callable[[bytes], None]
"""A function that raises if a round trip changes a message."""

MAX_BYTES = 64 * 1024 * 1024


class FormError(AssertionError):
    """A round trip through a wire format changed a message."""


def as_json() -> Form:
    """Return a round trip through the HTTP transport's format."""
    packer, reader = bodies.Packer(), bodies.Reader(MAX_BYTES, Counters())

    def carry(content: bytes) -> bytes:
        (delivery,) = reader.read(*bodies.encode_request([packer.pack([content])]))
        return delivery.data

    return carry


def as_protocol_buffer() -> Form:
    """Return a round trip through the gRPC transport's format."""
    # Not a lazy import, which freezegun would run: it fails beside an old grpcio.
    from clusterconsensus.transport.grpc import batches

    packer, reader = batches.Packer(), batches.Reader(MAX_BYTES)

    def carry(content: bytes) -> bytes:
        (found,) = batches.unpack(batches.wrap_batch(b"".join(packer.pack("", [content])))).letters
        return reader.message(reader.source(found), found)

    return carry


FORMS: dict[str, Callable[[], Form]] = {"json": as_json, "protobuf": as_protocol_buffer}
EVERY = 4
"""One seed in this many checks a wire format, which makes its run a third slower."""


def check_of(seed: int) -> Check | None:
    """Return a seed's wire format check, or None if it has none or the extra is not installed."""
    index, left = divmod(seed, EVERY)
    if left:
        return None
    name = list(FORMS)[index % len(FORMS)]
    try:
        return checked(name, FORMS[name]())
    except ModuleNotFoundError:
        return None


def checked(name: str, form: Form) -> Check:
    """Return a check that raises ``FormError`` if a round trip changes a message."""

    def check(content: bytes) -> None:
        found = form(content)
        if found != content:
            raise FormError(f"a round trip through {name} changed {content!r} to {found!r}")

    return check

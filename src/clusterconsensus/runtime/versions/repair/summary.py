"""The summary of a copy of the state, and its form in a ``StateReport``.

A report has one field, ``digests``, for every kind of content. Only this module interprets it.
"""

import msgspec

from clusterconsensus.consensus.messages import CompareState, StateReport
from clusterconsensus.machine.digests.excerpt import Excerpt

Digests = dict[str, int]
"""A digest for each part of a state, by name."""

_UNREADABLE = b"\xde\x00\x00"
"""An empty map in MessagePack's 16-bit form, which the encoder never chooses. It keeps the
shape of the message, which members decode by position.
"""
_SKIPPED = b""

_decode_digests = msgspec.msgpack.Decoder(Digests).decode


class WholeDigests(msgspec.Struct, frozen=True):
    """The digests of all parts of the state."""

    digests: Digests


class SampleDigests(msgspec.Struct, frozen=True):
    """The digest of one sample of a ``Machine``."""

    digests: Digests


class ExcerptDigests(msgspec.Struct, frozen=True):
    """The checksums of the values that a ``Machine``'s latest calls have probably written."""

    digests: Excerpt


class NoDigests(msgspec.Struct, frozen=True):
    """The content of a copy of which only the results can be compared."""


class Unreadable(msgspec.Struct, frozen=True):
    """The content of a copy whose ``state_digest`` has raised, which suggests corruption."""


class Skipped(msgspec.Struct, frozen=True):
    """A follower's request to be left out of this round."""


Content = WholeDigests | SampleDigests | ExcerptDigests | NoDigests | Unreadable | Skipped


class Summary(msgspec.Struct, frozen=True):
    """One copy at one sequence: its rolling checksum, its rank and its content."""

    checksum: int
    rank: int
    content: Content

    @property
    def whole_digests(self) -> Digests | None:
        """The digests of the whole state, if the summary has them."""
        return self.content.digests if isinstance(self.content, WholeDigests) else None

    @property
    def is_unreadable(self) -> bool:
        """Whether the copy's ``state_digest`` has raised."""
        return isinstance(self.content, Unreadable)


def content_of(digests: Digests, *, is_whole: bool, is_sample: bool) -> Content:
    """Return the content for a request of the whole state, of a sample, or else of an excerpt."""
    if not digests:
        return NoDigests()
    if is_whole:
        return WholeDigests(digests)
    return SampleDigests(digests) if is_sample else ExcerptDigests(digests)


def encode_report(request: CompareState, summary: Summary) -> StateReport:
    """Return the response to ``request``."""
    match summary.content:
        case WholeDigests(digests) | SampleDigests(digests) | ExcerptDigests(digests):
            data = msgspec.msgpack.encode(digests)
        case NoDigests():
            data = msgspec.msgpack.encode({})
        case Unreadable():
            data = _UNREADABLE
        case Skipped():
            data = _SKIPPED
    return StateReport(request.ballot, request.number, summary.checksum, summary.rank, data)


def decode_report(request: CompareState, report: StateReport) -> Summary:
    """Return the summary in a response to ``request``. Malformed digests count as ``Skipped``."""
    return Summary(report.checksum, report.trust, _decode_content(request, report.digests))


def _decode_content(request: CompareState, data: bytes) -> Content:
    if data == _SKIPPED:
        return Skipped()
    if data == _UNREADABLE:
        return Unreadable()
    try:
        digests = _decode_digests(data)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return Skipped()
    return content_of(digests, is_whole=request.with_digests, is_sample=bool(request.sample))

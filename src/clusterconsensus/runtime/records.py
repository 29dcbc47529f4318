"""The *record* of a master's run: what the requests of one entry did.

**Stored data has its format, so fields may only be appended.**
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from clusterconsensus.calls import outcomes
from clusterconsensus.consensus.sessions import AppliedGroup, Session, decode_requests
from clusterconsensus.consensus.types import ZERO, Entry
from clusterconsensus.errors import BrokenInvariantError
from clusterconsensus.state import SALT, Context

type Notes = dict[int, list[Callable[[], object]]]
"""By the index of a group, what its master does when the group has committed. It is not logged."""

UNTIMED_BYTES = 64 * 1024
"""More writes could block the event loop of a member with an index that the master lacks."""


class Record(msgspec.Struct, array_like=True, gc=False):
    """The effects of one run."""

    sequence: int
    time: float
    """These two are those of the changes' contexts. The entry's own may be later (O5)."""
    token: int
    """The token of the first change."""
    outcomes: list[bytes] = []
    """One for each request. It is empty for a repetition, and in a session that has ended."""
    writes: list[bytes] = []
    """One for each change that has run."""
    counts: dict[str, list[int]] = {}
    """By method, the number of its calls, refusals and other exceptions."""
    is_bulk: bool = False
    """Whether applying the writes could block an event loop."""
    erasure: bytes = b""
    """Writes that follow the others, and belong to no change."""
    indexes: int = 0
    """A checksum of the master's indexes, on which ``is_bulk`` depends."""

    def is_bulk_with(self, indexes: int) -> bool:
        """Return ``is_bulk`` for a member with some indexes; 0 stands for none."""
        is_untimed = indexes not in (0, self.indexes)
        return self.is_bulk or (is_untimed and sum(map(len, self.writes)) > UNTIMED_BYTES)


encode_record = msgspec.msgpack.Encoder().encode
decode_record = msgspec.msgpack.Decoder(Record).decode


class Parts(list[bytes]):
    """The beginning of a large record, from the ``PART`` entries that are applied so far."""

    _ballot = ZERO

    def add(self, entry: Entry) -> None:
        """Keep a part."""
        self.append(entry.payload)
        self._ballot = entry.ballot

    def follow(self, entry: Entry) -> None:
        """Discard the parts if the next entry shows that their master could not finish (O6)."""
        if entry.ballot != self._ballot:
            self.clear()

    def take(self, inline: memoryview) -> Record:
        """Return the record of an entry, given the ``record`` of its first group."""
        data = inline or b"".join(self)
        self.clear()
        return decode_record(data)


def is_new(session: Session | None, number: int) -> bool:
    """Return whether a request must run: its session is open, and has not used its number."""
    return session is not None and number >= session.acked_below and number not in session.outcomes


def store_outcomes(
    session: Session | None, group: AppliedGroup, found: Sequence[bytes]
) -> list[bytes | None]:
    """Give a session the recorded outcomes of a group, and return those for its sender.

    Raises:
        BrokenInvariantError: the master has run other requests than the new ones.
    """
    if session is not None:
        session.acknowledge(group.acked_below)
    results: list[bytes | None] = []
    for number, outcome in zip(range(group.first, group.first + group.count), found, strict=True):
        if bool(outcome) != is_new(session, number):
            raise BrokenInvariantError(
                f"the record of request {number} contradicts session {group.session} (O4)"
            )
        if session is not None and outcome:
            session.outcomes[number] = outcome
        results.append(None if session is None else session.outcomes.get(number, outcomes.STALE))
    return results


def context_in(
    record: Record, index: int, position: int, session: int, level: int, version: int, salt: bytes
) -> Context:
    """Return the context of a record's change. ``position`` is its place in its atomic batch."""
    context = Context(
        record.sequence, index, record.time, session, record.token + index, level, position, version
    )
    if salt:
        context.__dict__[SALT] = salt
    return context


def changes_in(
    groups: Sequence[AppliedGroup], record: Record, version: int
) -> Iterator[tuple[bytes, Context, bytes]]:
    """Yield each encoded change that has run, with its context and its outcome."""
    requests = ((group, each) for group in groups for each in decode_requests(group.body))
    index = 0
    for (group, request), outcome in zip(requests, record.outcomes, strict=True):
        if not outcome:
            continue
        if isinstance(request, bytes):
            pairs = [(request, outcome)]
        else:
            pairs = list(zip(request, outcomes.split_batch(outcome), strict=True))
        for position, (data, own) in enumerate(pairs):
            place = index, position, group.session
            yield data, context_in(record, *place, group.level, version, group.salt), own
            index += 1

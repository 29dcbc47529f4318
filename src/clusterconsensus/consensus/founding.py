"""The first entry of a cluster's log."""

from clusterconsensus.consensus.events import Bootstrap
from clusterconsensus.consensus.log import encode_configuration
from clusterconsensus.consensus.types import (
    Ballot,
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    Seat,
    Standing,
)


def first_entry(founder: Incarnation, event: Bootstrap) -> Entry:
    """Return the CONFIG entry that creates a cluster."""
    member_id, _, disk_id = founder.partition("@")
    seat = Seat(member_id, disk_id, event.address, Standing.VOTER)
    seats = tuple(sorted((seat, *event.others), key=lambda held: held.incarnation))
    payload = encode_configuration(Configuration(seats, 0, event.initial))
    time = 0.0 if event.others else event.wall_seconds  # one clock is not a majority
    return Entry.make(1, Ballot(1, founder), EntryKind.CONFIG, time, payload)

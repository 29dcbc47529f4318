"""Which entries are marked with the feature level by whose rules they are applied (R8)."""

from __future__ import annotations

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.messages import Accepted, Group
from clusterconsensus.consensus.replica_state import FEATURE_LEVEL
from clusterconsensus.consensus.sessions import (
    UNMARKED_LEVEL,
    decode_groups,
    encode_groups,
    encode_requests,
)
from clusterconsensus.consensus.types import Entry, EntryKind
from tests.core.one import FIRST, A, B, C, One, noop, of_kind


def group(number: int) -> Group:
    return Group(1, 1, number, 1, encode_requests([b"x"]))


def written(one: One, number: int) -> int:
    """The level of the entry that a new change goes into."""
    (batch,) = of_kind(one.turn(events.SubmitLocal(number, group(number))), effects.Persist)
    one.receive(B, Accepted(one.ballot, one.local.log.last_seq, number, 0, 0, one_level(one)))
    (held,) = decode_groups(batch.entries[0].payload)
    assert held.first == number
    return held.level


def one_level(one: One) -> int:
    return one.replica.master.progress[B].level


def hear(one: One, *levels: int) -> None:
    for name, level in zip((B, C), levels, strict=False):
        one.receive(name, Accepted(one.ballot, 2, 1, 0, 0, level))


def test_new_rules_hold_when_every_member_knows_them() -> None:
    one = One()
    one.lead()
    assert written(one, 1) == UNMARKED_LEVEL, "b is old, and c was not heard"
    hear(one, FEATURE_LEVEL)
    assert written(one, 2) == UNMARKED_LEVEL, "c was not heard"
    hear(one, FEATURE_LEVEL, FEATURE_LEVEL + 1)
    assert written(one, 3) == FEATURE_LEVEL
    hear(one, FEATURE_LEVEL, 2)
    assert written(one, 4) == UNMARKED_LEVEL, "c is an older program again"


def test_a_cluster_without_changes_begins_by_them_whoever_is_silent() -> None:
    one = One()
    one.lead()
    hear(one, FEATURE_LEVEL)
    assert written(one, 1) == FEATURE_LEVEL, "nobody has said to be older"


def test_a_silent_member_has_not_forgotten_them() -> None:
    """Otherwise each election with a dead member would end them for good."""
    one = One()
    one.lead()
    hear(one, FEATURE_LEVEL)
    one.turn(events.Applied(one.local.applied, 0, FEATURE_LEVEL))
    assert written(one, 1) == FEATURE_LEVEL


def test_a_master_takes_them_from_changes_that_it_has_not_applied() -> None:
    """It may have started a moment ago, and whoever is down may stay so for long."""
    payload = encode_groups([group(1)], FEATURE_LEVEL)
    changes = Entry.make(2, FIRST, EntryKind.CHANGES, 1.0, payload)
    one = One(changes, noop(3, FIRST))
    one.lead()
    hear(one, FEATURE_LEVEL)
    assert written(one, 2) == FEATURE_LEVEL
    one.turn(events.Applied(one.local.applied, 0, UNMARKED_LEVEL))
    assert written(one, 3) == FEATURE_LEVEL, "an older change is applied late"


def test_a_lone_member_uses_them_at_once() -> None:
    one = One(voters=(A,))
    one.tick()
    one.apply()
    (batch,) = of_kind(one.turn(events.SubmitLocal(1, group(1))), effects.Persist)
    assert decode_groups(batch.entries[0].payload)[0].level == FEATURE_LEVEL


def test_an_entry_without_a_level_is_what_earlier_versions_write() -> None:
    assert encode_groups([group(1)], 1) == encode_groups([group(1)])
    assert decode_groups(encode_groups([group(1)]))[0].level == UNMARKED_LEVEL
    marked = decode_groups(encode_groups([group(1), group(2)], FEATURE_LEVEL))
    assert [(held.first, held.level) for held in marked] == [(1, FEATURE_LEVEL), (2, FEATURE_LEVEL)]
    assert marked[1].body == group(2).body

"""The feature level recorded in entries, which selects the rules for applying them (R8)."""

import pytest

from clusterconsensus import WrongDirectoryError
from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.messages import Accept, Accepted, Action, Group
from clusterconsensus.consensus.sessions import decode_groups, encode_groups, encode_requests
from clusterconsensus.consensus.types import Entry, EntryKind, Member
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL, SALT_LEVEL
from tests.consensus.one import FIRST, A, B, C, One, noop, of_kind, sent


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


def beat(one: One, *levels: int) -> None:
    """Send a heartbeat, to which followers with the whole log and these levels respond."""
    number = sent(one.tick(one.local.settings.heartbeat_seconds), Accept)[-1].round
    local = one.local
    for name, level in zip((B, C), levels, strict=False):
        progress = local.log.last_seq, number, local.applied, local.checksum
        one.receive(name, Accepted(one.ballot, *progress, level))


def test_entries_use_new_feature_level_only_when_all_members_support_it() -> None:
    one = One()
    one.lead()
    assert written(one, 1) == OLDEST_LEVEL, "b is old, and c was not heard"
    hear(one, FEATURE_LEVEL)
    assert written(one, 2) == OLDEST_LEVEL, "c was not heard"
    hear(one, FEATURE_LEVEL, FEATURE_LEVEL + 1)
    assert written(one, 3) == FEATURE_LEVEL
    hear(one, FEATURE_LEVEL, 2)
    assert written(one, 4) == FEATURE_LEVEL, "an older program cannot lower the level"


def test_new_cluster_uses_newest_feature_level_despite_silent_member() -> None:
    one = One()
    one.lead()
    hear(one, FEATURE_LEVEL)
    assert written(one, 1) == FEATURE_LEVEL, "nobody has said to be older"


def test_silent_member_does_not_lower_feature_level() -> None:
    """Otherwise an election with a dead member would disable the new features permanently."""
    one = One()
    one.lead()
    hear(one, FEATURE_LEVEL)
    one.turn(events.Applied(one.local.applied, 0, FEATURE_LEVEL))
    assert written(one, 1) == FEATURE_LEVEL


def test_new_master_takes_feature_level_from_unapplied_entries() -> None:
    """The master may have just started, and a member that is down may stay down for long."""
    payload = encode_groups([group(1)], FEATURE_LEVEL)
    changes = Entry.make(2, FIRST, EntryKind.CHANGES, 1.0, payload)
    one = One(changes, noop(3, FIRST))
    one.lead()
    hear(one, FEATURE_LEVEL)
    assert written(one, 2) == FEATURE_LEVEL
    one.turn(events.Applied(one.local.applied, 0, OLDEST_LEVEL))
    assert written(one, 3) == FEATURE_LEVEL, "an older change is applied late"


def test_single_member_uses_newest_feature_level_immediately() -> None:
    one = One(voters=(A,))
    one.tick()
    one.apply()
    (batch,) = of_kind(one.turn(events.SubmitLocal(1, group(1))), effects.Persist)
    assert decode_groups(batch.entries[0].payload)[0].level == FEATURE_LEVEL


def test_entry_without_feature_level_keeps_earlier_encoding() -> None:
    assert encode_groups([group(1)], 1) == encode_groups([group(1)])
    assert decode_groups(encode_groups([group(1)]))[0].level == OLDEST_LEVEL
    marked = decode_groups(encode_groups([group(1), group(2)], FEATURE_LEVEL))
    assert [(held.first, held.level) for held in marked] == [(1, FEATURE_LEVEL), (2, FEATURE_LEVEL)]
    assert marked[1].body == group(2).body


def test_a_rise_of_the_feature_level_is_logged_once_without_a_change() -> None:
    one = One()
    one.lead()
    hear(one, FEATURE_LEVEL, FEATURE_LEVEL - 1)
    last = one.local.log.last_seq
    for _ in range(2):
        hear(one, FEATURE_LEVEL, FEATURE_LEVEL)
        assert one.local.log.last_seq == last + 1
    (mark,) = decode_groups(one.local.log.entry(last + 1).payload)
    assert mark.level == FEATURE_LEVEL


@pytest.mark.essential
def test_report_of_a_member_that_has_fallen_silent_does_not_raise_the_level() -> None:
    """The member may have been stopped for a rollback. An idle heartbeat shows its return."""
    one = One()
    one.lead()
    master = one.replica.master

    beat(one, FEATURE_LEVEL - 1, FEATURE_LEVEL)
    assert one.local.level_held_by == ("b",)
    silent_at = one.local.now + one.local.settings.election_timeout_seconds
    while one.local.now <= silent_at:
        beat(one, FEATURE_LEVEL - 1)
    beat(one, FEATURE_LEVEL)
    assert (master.rules_level(), one.local.level_held_by) == (FEATURE_LEVEL - 1, ("c",))
    beat(one, FEATURE_LEVEL, FEATURE_LEVEL)
    assert (master.rules_level(), one.local.level_held_by) == (FEATURE_LEVEL, ())


def test_rise_that_was_not_committed_does_not_count_in_a_later_ballot() -> None:
    one = One()
    one.local.applied_level = FEATURE_LEVEL - 1
    one.local.rules_level = FEATURE_LEVEL
    one.lead()
    hear(one, FEATURE_LEVEL)
    assert written(one, 1) == FEATURE_LEVEL - 1


@pytest.mark.essential
def test_member_does_not_lead_a_log_of_a_higher_level() -> None:
    payload = encode_groups([group(1)], FEATURE_LEVEL + 1)
    one = One(Entry.make(2, FIRST, EntryKind.CHANGES, 1.0, payload))
    with pytest.raises(WrongDirectoryError, match="install the newer release again"):
        one.lead()


def test_each_entry_gets_its_own_salt_once_all_members_support_that() -> None:
    one = One()
    one.local.secret = b"secret"
    one.lead()

    def salt(number: int) -> bytes:
        written(one, number)
        return decode_groups(one.local.log.entry(one.local.log.last_seq).payload)[0].salt

    hear(one, SALT_LEVEL - 1, SALT_LEVEL)
    assert salt(1) == b""
    hear(one, SALT_LEVEL, SALT_LEVEL)
    assert len({salt(2), salt(3), b""}) == 3


@pytest.mark.essential
def test_salt_at_the_same_position_depends_on_the_secret_of_the_master() -> None:
    """Otherwise anyone who knows a call's position could compute its ids (R13)."""

    def first_salt(secret: bytes) -> bytes:
        one = One()
        one.local.secret = secret
        one.lead()
        hear(one, SALT_LEVEL, SALT_LEVEL)
        written(one, 1)
        return decode_groups(one.local.log.entry(one.local.log.last_seq).payload)[0].salt

    assert first_salt(b"secret") == first_salt(b"secret") != first_salt(b"another")


@pytest.mark.essential
def test_first_change_of_a_cluster_waits_for_the_levels_of_a_majority() -> None:
    """A level that the majority cannot decode would stop the cluster."""
    one = One()
    one.win()
    one.turn(events.SubmitLocal(1, group(1)))
    hear(one, FEATURE_LEVEL - 1)
    (held,) = decode_groups(one.local.log.entry(3).payload)
    assert held.level == FEATURE_LEVEL - 1


@pytest.mark.essential
def test_level_rises_only_when_a_removed_member_knows_of_its_removal() -> None:
    """Until then it receives the log, and would fail at an entry of the new level."""
    one = One()
    one.lead()
    master = one.replica.master
    beat(one, FEATURE_LEVEL, FEATURE_LEVEL - 1)
    one.turn(events.ChangeMemberLocal(1, Action.REMOVE, Member("c", ""), 1, False))
    assert C not in one.local.log.configuration.everyone
    assert master.rules_level() == FEATURE_LEVEL - 1
    for _ in range(2):
        beat(one, FEATURE_LEVEL, FEATURE_LEVEL - 1)
    assert C not in master.progress
    assert master.rules_level() == FEATURE_LEVEL

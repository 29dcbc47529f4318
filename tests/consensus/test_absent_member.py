"""The rules that count all members, with one absent, before and after the first change (R8, V8)."""

import pytest

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import Accepted, Build, Group
from clusterconsensus.consensus.sessions import decode_groups, encode_groups, encode_requests
from clusterconsensus.consensus.types import Entry, EntryKind
from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.consensus.one import FIRST, A, B, C, D, One, configuration_entry

OLDER = FEATURE_LEVEL - 1


def group(number):
    return Group(1, 1, number, 1, encode_requests([b"x"]))


class Leader:
    """The master ``a`` of a, b and c, whose class has a version."""

    def __init__(self, *entries, version=2):
        self.one = One(*entries)
        self.one.local.build = Build(version)
        self.one.lead()

    def hear(self, name, version=2, level=FEATURE_LEVEL):
        one = self.one
        last, number = one.local.log.last_seq, one.replica.master._round
        one.receive(name, Accepted(one.ballot, last, number, 0, 0, level, build=Build(version)))

    def write(self):
        number = self.one.local.log.last_seq
        self.one.turn(events.SubmitLocal(number, group(number)))

    def beat(self, *names, **reported):
        self.one.tick(self.one.local.settings.heartbeat_seconds)
        for name in names:
            self.hear(name, **reported)
        self.one.tick()

    @property
    def groups(self):
        log = self.one.local.log
        entries = map(log.entry, range(1, log.last_seq + 1))
        changes = [each for each in entries if each.kind == EntryKind.CHANGES]
        return [each for entry in changes for each in decode_groups(entry.payload)]

    @property
    def versions(self):
        """The versions that the log puts in force."""
        return [each.version for each in self.groups if each.version > 1]


def test_absent_member_does_not_hold_back_the_version_of_the_first_change():
    leader = Leader()
    leader.beat(B)
    assert leader.versions == []
    leader.write()
    assert leader.versions == [2]


def test_absent_member_holds_back_the_version_after_the_first_change():
    leader = Leader()
    leader.beat(B, version=1)
    leader.write()
    leader.beat(B)
    leader.write()
    leader.beat(B)
    assert leader.versions == []
    leader.beat(B, C)
    assert leader.versions == [2]


def test_absent_member_holds_back_the_version_after_a_change_of_an_earlier_master():
    payload = encode_groups([group(1)], FEATURE_LEVEL)
    leader = Leader(Entry.make(2, FIRST, EntryKind.CHANGES, 1.0, payload))
    leader.beat(B)
    leader.write()
    assert leader.versions == []
    leader.beat(B, C)
    assert leader.versions == [2]


def test_member_that_has_become_silent_holds_back_the_version():
    leader = Leader()
    leader.beat(B, version=1)
    leader.hear(C)
    leader.write()
    settings = leader.one.local.settings
    for _ in range(2 * round(settings.election_timeout_seconds / settings.heartbeat_seconds)):
        leader.beat(B, version=1)
    leader.beat(B)
    leader.write()
    assert leader.versions == []
    leader.beat(B, C)
    assert leader.versions == [2]


def test_version_is_logged_once():
    leader = Leader()
    for _ in range(3):
        leader.beat(B, C)
        leader.write()
    assert leader.versions == [2]


def test_absent_learner_holds_back_the_version_and_the_level():
    payload = encode_groups([group(1)], OLDER)
    changes = Entry.make(3, FIRST, EntryKind.CHANGES, 1.0, payload)
    leader = Leader(configuration_entry(2, FIRST, A, B, C, learner=D), changes)
    leader.beat(B, C)
    leader.write()
    assert (leader.versions, leader.groups[-1].level) == ([], OLDER)
    leader.beat(B, C, D)
    leader.write()
    assert (leader.versions, leader.groups[-1].level) == ([2], FEATURE_LEVEL)


@pytest.mark.parametrize("is_applied", [True, False])
def test_absent_member_holds_back_the_level_after_the_first_change(is_applied):
    leader = Leader(version=1)
    leader.beat(B, level=OLDER)
    leader.write()
    leader.beat(B, level=OLDER)
    if is_applied:
        leader.one.turn(events.Applied(leader.one.local.commit, 0, OLDER))
    leader.beat(B)
    leader.write()
    assert [each.level for each in leader.groups] == [OLDER, OLDER]
    leader.beat(B, C)
    leader.write()
    assert leader.groups[-1].level == FEATURE_LEVEL

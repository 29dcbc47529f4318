"""Requests that the master runs before it logs them (O1 to O6)."""

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.execution import PARTS_PER_SYNC
from clusterconsensus.consensus.master import Origin
from clusterconsensus.consensus.messages import (
    Accepted,
    Action,
    Group,
    Prepare,
    Refusal,
    Submit,
    SubmitReply,
    TransferMaster,
)
from clusterconsensus.consensus.sessions import decode_groups, decode_requests, encode_requests
from clusterconsensus.consensus.types import Ballot, EntryKind, Member
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.settings import Settings
from tests.consensus.one import B, C, One, of_kind, sent

LIMIT = 1024


class Running(One):
    """A master that executes first, and is followed by b."""

    def __init__(self):
        super().__init__(settings=Settings(max_batch_bytes=LIMIT))
        self.local.executes_first = True
        self.lead()
        self.attempts = 0

    def submit(self, *requests, first=1):
        self.attempts += 1
        group = Group(1, 1, first, len(requests), encode_requests(requests))
        return self.receive(B, Submit(self.attempts, group))

    def finish(self, count=1, record=b"record", ballot=None):
        return self.turn(events.Executed(ballot or self.ballot, count, record))

    def commit(self):
        last = self.local.log.last_seq
        return self.receive(B, Accepted(self.ballot, last, 1, 0, 0, FEATURE_LEVEL))

    def depose(self):
        higher = Ballot(self.ballot.instance + 1, C)
        return self.receive(C, Prepare(higher, 0, self.local.log.last, self.ballot))

    @property
    def entries(self):
        """Those after the NOOP."""
        log = self.local.log
        return [log.entry(seq) for seq in range(3, log.last_seq + 1)]

    @property
    def kinds(self):
        return [EntryKind(each.kind).name for each in self.entries]


def runs(found):
    return of_kind(found, effects.Execute)


def test_requests_are_logged_only_with_their_record():
    one = Running()
    (run,) = runs(one.submit(b"x", b"y"))
    assert (run.ballot, run.barrier, run.seq) == (one.ballot, 2, 3)
    assert not one.entries
    one.finish(2)
    (group,) = decode_groups(one.entries[0].payload)
    assert (decode_requests(group.body), group.record) == ([b"x", b"y"], b"record")


def test_one_run_at_a_time_and_the_next_needs_no_commit():
    one = Running()
    one.submit(b"x")
    assert not runs(one.submit(b"y", first=2))
    (run,) = runs(one.finish() + one.tick(0.02))
    assert [each.first for each in run.groups] == [2]
    assert one.local.commit == 2


@pytest.mark.essential
def test_run_waits_until_the_inherited_log_is_applied():
    one = One()
    one.local.executes_first = True
    one.win()
    found = one.receive(B, Accepted(one.ballot, 2, 1, 0, 0, FEATURE_LEVEL))
    found += one.receive(B, Submit(1, Group(1, 1, 1, 1, encode_requests([b"x"]))))
    assert one.replica.master.awaits_applying
    assert not runs(found)
    assert runs(one.apply())


@pytest.mark.essential
def test_session_entry_follows_the_run_and_must_be_applied_before_the_next():
    one = Running()
    one.submit(b"x")
    one.turn(events.OpenSessionLocal(7))
    one.submit(b"y", first=2)
    assert not one.entries
    found = one.finish() + one.commit() + one.tick(0.02)
    assert one.kinds == ["CHANGES", "SESSION"]
    assert not runs(found)
    (run,) = runs(one.apply())
    assert run.barrier == 4


@pytest.mark.essential
def test_record_of_an_earlier_ballot_is_never_logged():
    one = Running()
    one.submit(b"x")
    earlier = one.ballot
    assert sent(one.depose(), SubmitReply) == [SubmitReply(1, Refusal.NOT_APPENDED)]
    one.now += 5
    one.lead()
    assert runs(one.submit(b"y"))
    one.finish(record=b"stale", ballot=earlier)
    assert "CHANGES" not in one.kinds
    one.finish(record=b"fresh")
    assert decode_groups(one.entries[-1].payload)[0].record == b"fresh"


@pytest.mark.parametrize(("count", "record"), [(0, b"r"), (2, b"r"), (1, b"")])
def test_invalid_record_stops_the_master_before_it_is_logged(count, record):
    one = Running()
    one.submit(b"x")
    assert of_kind(one.finish(count, record), effects.Halt)
    assert not one.entries


def test_rest_of_a_group_runs_next_and_keeps_its_place_in_the_attempt():
    one = Running()
    one.submit(b"x", b"y", b"z")
    (run,) = runs(one.finish(1) + one.tick(0.02))
    assert [(each.first, decode_requests(each.body)) for each in run.groups] == [(2, [b"y", b"z"])]
    one.finish(2)
    assert one.replica.master.origins == {3: [Origin(B, 1)], 4: [Origin(B, 1, 1)]}
    one.commit()
    assert one.replica.master.staged_bytes == 0


@pytest.mark.essential
def test_attempt_that_is_partly_logged_is_not_refused():
    one = Running()
    one.submit(b"x", b"y")
    one.submit(b"z", first=3)
    one.finish(1)
    assert sent(one.depose(), SubmitReply) == [SubmitReply(2, Refusal.NOT_APPENDED)]


@pytest.mark.parametrize("size", [LIMIT - 10, LIMIT, 4 * LIMIT, 4 * LIMIT + 1, 21 * LIMIT])
def test_large_record_precedes_its_entry_in_parts(size):
    one = Running()
    one.submit(b"x")
    record = bytes(number % 251 for number in range(size))
    one.finish(record=record)
    while "CHANGES" not in one.kinds:
        assert one.local.log.last_seq - one.local.commit <= 2 * PARTS_PER_SYNC
        one.commit()
    *parts, last = one.entries
    assert {(each.kind, len(each.payload) <= LIMIT) for each in parts} == {(EntryKind.PART, True)}
    assert b"".join(each.payload for each in parts) == record
    assert decode_groups(last.payload)[0].record == b""


@pytest.mark.essential
def test_hand_over_waits_for_the_last_part():
    one = Running()
    one.submit(b"x")
    one.finish(record=bytes(40 * LIMIT))
    one.tick(0.1)
    one.commit()
    found = one.turn(events.ChangeMemberLocal(1, Action.TRANSFER, Member("b", "")))
    while "CHANGES" not in one.kinds:
        assert one.replica.master.holding
        assert not sent(found, TransferMaster)
        found = one.commit()
    assert sent(found + one.commit(), TransferMaster)


def test_record_waits_during_a_hand_over_and_is_logged_if_that_fails():
    one = Running()
    one.submit(b"x")
    one.replica.master.holding = True
    one.finish()
    assert not one.entries
    one.replica.master.holding = False
    one.turn()
    assert one.kinds == ["CHANGES"]


def test_master_whose_requests_keep_failing_becomes_suspect():
    one = Running()
    one.submit(b"x")
    one.turn(events.Executed(one.ballot, 1, b"record", is_host_suspect=True))
    assert one.now < one.local.suspicion.until
    assert one.kinds == ["CHANGES"]

"""Snapshot transfers at their boundaries: timers, stale messages and equal sequences."""

import math
from zlib import crc32

import msgspec
import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.catchup import PATIENCE, PINNING, WINDOW_CHUNKS
from clusterconsensus.consensus.messages import SnapshotAck, StartParticipation
from clusterconsensus.consensus.types import Position, SnapshotId
from tests.consensus.helpers import CHUNK, LIMITS, SECOND, piece
from tests.consensus.one import FIRST, B, C, One, noop, of_kind

E = 4.0
SIZE = 20 * CHUNK


def snapshot_at(seq):
    return SnapshotId(Position(FIRST, seq), SIZE, 7)


class Transfer:
    """A sender on its own, with ten applied entries, sending the snapshot of entry 5 to c."""

    def __init__(self):
        settings = msgspec.structs.replace(
            LIMITS, election_timeout_seconds=E, max_kept_log_entries=5
        )
        one = One(*(noop(seq, FIRST) for seq in range(2, 11)), settings=settings)
        self.local, self.sender = one.local, one.replica.master.catch_up
        self.local.now, self.local.applied = 1000.0, 10
        self.local.snapshot = self.snapshot = snapshot_at(5)
        self.sender.need(C)

    def send(self):
        """Let the next chunk leave; return its offset, or None if none is due."""
        self.local.now += 0.125
        self.local.effects.clear()
        self.sender.end_of_turn()
        for load in of_kind(self.local.effects, effects.LoadChunk):
            loaded = events.ChunkLoaded(C, self.snapshot, load.offset, piece(load.offset))
            self.sender.on_loaded(FIRST, loaded)
            return load.offset
        return None

    def ack(self, offset, source=C):
        finished = self.sender.on_ack(source, SnapshotAck(FIRST, self.snapshot, offset, 0))
        assert not finished, "only an installed snapshot ends a transfer"


@pytest.mark.parametrize("offset", [CHUNK, SIZE])
def test_receiver_counts_as_following_only_while_it_makes_progress(offset):
    transfer = Transfer()
    transfer.local.now += PATIENCE * E - 1
    assert transfer.sender.is_served(C)
    transfer.local.now += 1
    assert not transfer.sender.is_served(C)
    transfer.ack(offset)
    assert transfer.sender.is_served(C)


@pytest.mark.parametrize(("stalled", "base"), [(PINNING * E - 1, 5), (PINNING * E, 9)])
def test_stalled_transfer_pins_the_log_for_a_limited_time(stalled, base):
    transfer = Transfer()
    transfer.sender.need(B)
    transfer.local.now += stalled
    transfer.sender.on_taken(events.SnapshotTaken(snapshot_at(10), 9))
    kept = (transfer.snapshot,) if base == 5 else ()
    assert transfer.local.effects == [effects.Compact(base, kept)]


def test_full_window_is_resent_after_one_election_timeout():
    transfer = Transfer()
    for _ in range(WINDOW_CHUNKS):
        transfer.send()
    assert transfer.send() is None
    assert transfer.sender.deadline == 1000 + E
    transfer.local.now = 1000 + E
    assert [transfer.send(), transfer.send()] == [0, CHUNK]


def resend_for(transfer, timeouts):
    """Let election timeouts pass, with a resend in each."""
    for _ in range(timeouts):
        transfer.local.now += E
        assert transfer.send() is not None


def test_resends_to_a_silent_receiver_do_not_count_as_contact():
    transfer = Transfer()
    resend_for(transfer, PATIENCE)
    assert not transfer.sender.is_served(C)


def test_resends_to_a_silent_receiver_do_not_pin_the_log():
    transfer = Transfer()
    resend_for(transfer, PINNING)
    transfer.local.effects.clear()
    transfer.sender.on_taken(events.SnapshotTaken(snapshot_at(10), 9))
    assert transfer.local.effects == [effects.Compact(9, ())]


def test_restart_of_the_receiver_does_not_count_as_contact_but_delays_the_resend():
    transfer = Transfer()
    transfer.ack(CHUNK)
    transfer.local.now += PATIENCE * E
    transfer.ack(0)
    restarted_at = transfer.local.now
    assert not transfer.sender.is_served(C)
    for _ in range(WINDOW_CHUNKS):
        transfer.send()
    assert transfer.sender.deadline == restarted_at + E


def test_resend_is_followed_by_a_full_timeout():
    transfer = Transfer()
    for _ in range(3):
        transfer.local.now += E
        resent_at = transfer.local.now + 0.125
        offsets = [transfer.send() for _ in range(WINDOW_CHUNKS + 1)]
        assert offsets == [*range(0, WINDOW_CHUNKS * CHUNK, CHUNK), None]
        assert transfer.sender.deadline == resent_at + E


def test_no_timer_runs_while_a_chunk_is_read():
    transfer = Transfer()
    transfer.sender.end_of_turn()
    assert transfer.sender.deadline == math.inf


def test_transfer_continues_where_the_receiver_is():
    transfer = Transfer()
    transfer.ack(10 * CHUNK)
    assert transfer.sender.deadline <= transfer.local.now
    assert transfer.send() == 10 * CHUNK
    transfer.local.now = 1000 + E - 0.25
    transfer.ack(0)
    assert [transfer.send(), transfer.send()] == [0, CHUNK]


def test_lost_first_chunk_is_resent_at_once():
    transfer = Transfer()
    transfer.ack(0)
    assert [transfer.send(), transfer.send()] == [0, CHUNK]
    transfer.ack(0)
    assert transfer.send() == 0


def test_invalid_acknowledgements_change_nothing():
    transfer = Transfer()
    transfer.ack(CHUNK, source=B)
    transfer.ack(SIZE + 1)
    assert transfer.send() == 0


def offer(one, snapshot):
    return one.receive(B, StartParticipation(SECOND, snapshot, 0, piece(0), crc32(piece(0))))


def test_snapshot_at_the_commit_is_not_stored():
    assert not of_kind(offer(One(), snapshot_at(1)), effects.StoreChunk)


def test_receiver_tracks_progress_and_keeps_the_newest_snapshot():
    one = One()
    one.local.snapshot = snapshot_at(1)
    receiver = one.replica.receiver
    assert receiver.received_bytes == 0
    for snapshot in (snapshot_at(5), snapshot_at(6)):
        offer(one, snapshot)
        assert receiver.received_bytes == 0
        one.turn(events.ChunkStored(snapshot, CHUNK))
        offer(one, snapshot)
        assert receiver.received_bytes == CHUNK
    one.turn(events.SnapshotStored(snapshot, 1, one.local.log.configuration, 1.0))
    assert (one.local.snapshot, receiver.received_bytes) == (snapshot, 0)

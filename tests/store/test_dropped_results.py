"""Old log entries with many large results replay in bounded memory, with the same checksum."""

import pytest
from msgspec.structs import replace

from clusterconsensus.calls import outcomes
from clusterconsensus.consensus.sessions import encode_groups
from clusterconsensus.consensus.types import Entry, EntryKind
from clusterconsensus.errors import ApplyError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.runtime.dropped_results import DROPPED_MARKER
from clusterconsensus.state import hooks_of, set_hooks
from clusterconsensus.store import Put, Range, StoreState, Transaction
from clusterconsensus.store.model.codec import StoreCodec
from clusterconsensus.store.replicated import legacy
from tests.runtime.helpers import BALLOT, Member, group, session

CODEC = StoreCodec()
LARGE = CODEC.encode_change(Transaction((), (Range(b"k"), Put(b"x"))))
SMALL = CODEC.encode_change(Put(b"y", b"(5 %s 00000001)" % DROPPED_MARKER, want_previous=True))


class Unlimited(StoreState):
    def __init__(self):
        super().__init__()
        set_hooks(self, replace(hooks_of(self), max_legacy_result_bytes=None))


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(legacy, "MAX_SURPLUS_BYTES", 500_000)


def apply(member, requests, level=3):
    payload = encode_groups([requests], level)
    member.feed(Entry.make(len(member.log) + 1, BALLOT, EntryKind.CHANGES, 5.0, payload))


def started(state):
    member = Member(state, codec=CODEC)
    member.feed(session(1))
    apply(member, group(1, 1, CODEC.encode_change(Put(b"k", bytes(100_000)))))
    return member


@pytest.mark.parametrize(
    "groups",
    [
        [group(1, 2, *[LARGE, SMALL] * 50)],
        [group(1, 2, [LARGE, SMALL] * 50)],
        [group(1, number, [LARGE, SMALL]) for number in range(2, 52)],
    ],
    ids=["one entry", "one batch", "many entries"],
)
def test_dropping_results_changes_neither_data_nor_checksum(groups):
    limited, unlimited = started(StoreState()), started(Unlimited())
    for level in (3, 3, 4, FEATURE_LEVEL):  # the later rounds repeat the requests
        for each in groups:
            apply(limited, each, level)
            apply(unlimited, each, level)
            assert limited.applier.checksum == unlimited.applier.checksum
    assert limited.applier.state.query(Range(b"x")).kvs[0].version == 50
    assert limited.applier.sessions.outcome_bytes() < 800_000
    assert unlimited.applier.sessions.outcome_bytes() > 5_000_000


def test_acknowledged_results_make_room():
    member = started(StoreState())
    apply(member, group(1, 2, *[LARGE] * 10))
    with pytest.raises(ApplyError, match="the change was applied"):
        outcomes.unpack(member.outcomes[-1][-1], CODEC.decode_result)
    for number in range(12, 40, 4):
        apply(member, group(1, number, *[LARGE] * 4, acked_below=number))
        assert outcomes.unpack(member.outcomes[-1][-1], CODEC.decode_result).succeeded

"""Tokens grow through changes of the feature level, restores and snapshots (R11)."""

import io
import random

import pytest

from clusterconsensus.consensus.sessions import encode_groups, encode_saved
from clusterconsensus.consensus.tokens import encode_floor
from clusterconsensus.consensus.types import Entry, EntryKind
from tests.runtime.helpers import BALLOT, Member, group, request, session


def random_log(rng):
    yield session(1)
    for seq in range(2, 30):
        if rng.random() < 0.08:
            kind, payload = EntryKind.RESTORE, encode_floor(rng.choice((1, seq << 45)))
        else:
            groups = [group(1, 3 * seq, request("a"), request("b", "c"))] * rng.choice((1, 2))
            groups.append(group(1, 3 * seq + 2, request("d")))
            kind, payload = EntryKind.CHANGES, encode_groups(groups, rng.choice((2, 3, 4, 4)))
        yield Entry.make(seq, BALLOT, kind, 5.0, payload)


@pytest.mark.parametrize("seed", range(20))
def test_tokens_increase_and_are_equal_after_a_snapshot(seed):
    rng = random.Random(seed)
    log, cut = list(random_log(rng)), rng.randrange(1, 25)
    first, second = Member(), Member()
    first.feed(*log[:cut])
    taken, before = first.applier.capture(), len(first.recorder.contexts)
    content = encode_saved(taken.sessions), io.BytesIO(taken.state), taken.level, taken.tokens
    second.applier.begin_install()
    second.applier.end_install(second.applier.install(cut, taken.checksum, taken.time, *content))
    for member in (first, second):
        assert member.applier.run(lambda seq: log[seq - 1], len(log))
    contexts = first.recorder.contexts
    assert second.recorder.contexts == contexts[before:] != []
    for values in ([c.token for c in contexts], [(c.sequence, c.index) for c in contexts]):
        assert values == sorted(set(values))

"""The indexes of the atomic operations never change a result, whatever is done to their keys."""

import random

import pytest

from clusterconsensus.state import Context
from clusterconsensus.store import (
    Delete,
    Put,
    Range,
    SortOrder,
    SortTarget,
    StoreError,
    StoreState,
    Transaction,
)
from clusterconsensus.store.model.atomic_operations import (
    Append,
    AppendMany,
    AppendWith,
    Claim,
    Enqueue,
    NewEntry,
    QueuePut,
    Reject,
    Release,
    Settle,
    Take,
    Verdict,
)
from clusterconsensus.store.model.layout import QueueKeys, end_of_directory
from clusterconsensus.store.model.validation import check
from clusterconsensus.store.replicated import indexes, keyspace
from tests.store.states import reloaded
from tests.support.searches import how_many


def random_change(rng, state):
    keys = [kv.key for kv in state.space.keys.values()] or [b"x"]
    old, new = rng.choice([*state.leases, 1]), rng.randrange(1, 400)
    queue, delay = rng.choice([b"q", b"q", b"q", b"claims"]), rng.choice([0, 0, 30])
    value = rng.choice([b"read", b"", b"7"])
    prefix = rng.choice([b"a/", b"b/", b"b/nested/"])

    def stray():
        parts = [b"queue/q/%b/" % part for part in (b"entries", b"claims", b"tries/due")]
        return rng.choice([prefix, prefix, *parts]) + rng.choice([b"", b"%d" % rng.randrange(30)])

    flags = rng.random() < 0.5, rng.random() < 0.5
    return rng.choice(
        [
            Enqueue(prefix, b"%d" % rng.randrange(60), value, new, 9, rng.randint(1, 4), *flags),
            Release(rng.choice(keys), old),
            *[QueuePut(queue, value, rng.randrange(3), delay)] * 2,
            *[Claim(queue, 2, new, 9, flags[0])] * 2,
            Claim(queue, 1, old, rng.choice([0, 9])),  # may fail after it has written
            Settle(queue, b"", old, rng.choice(list(Verdict)), delay),
            Append(queue, value, rng.randrange(3), delay),
            AppendWith(queue, value, 1, delay, ((stray(), value),), rng.choice([None, stray()])),
            AppendMany(queue, (NewEntry(value), NewEntry(value, id_key=stray())), 1, delay),
            Take(queue, 2, new, 9, flags[0], "host", b"", old),
            Reject(queue, b"", old, "error", "host"),
            Delete(rng.choice(keys)),
            Put(rng.choice(keys), value),
            Transaction((), (Put(stray(), value), Put(stray(), value))),
        ]
    )


def outcome(state, change, step):
    try:
        return state.apply(change, Context(step, 0, float(step), 1))
    except StoreError as error:
        return repr(error)


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(4, 200)))
def test_members_with_and_without_indexes_agree(seed, monkeypatch):
    monkeypatch.setattr(indexes, "WORTH_INDEXING", 2)
    rng, warm, cold, indexed = random.Random(seed), StoreState(), StoreState(), 0
    for step in range(1, 600):
        change = random_change(rng, warm)
        cold.space.indexes = indexes.Indexes()
        assert outcome(warm, change, step) == outcome(cold, change, step), change
        name, order = (
            rng.choice([b"a", b"b"]),
            (rng.choice(list(SortOrder)), rng.choice(list(SortTarget))),
        )
        query = Range(
            name + b"/", name + b"0", step % 4, 0, *order, max_create_revision=rng.randint(1, step)
        )
        assert warm.read_ranges([query]) == [cold.space.range(query)]
        indexed += warm.space.indexed_range(query) is not None
    assert indexed
    assert list(warm.space.keys.values()) == list(cold.space.keys.values())


@pytest.mark.parametrize("others", [b"a/%d", b"a/nested/%d"])
def test_wait_queue_is_scanned_once_whatever_happens_to_its_keys(others, monkeypatch):
    state, scanned, is_child = StoreState(), [], indexes.is_child
    monkeypatch.setattr(indexes, "is_child", lambda *both: scanned.append(1) or is_child(*both))
    cycle = [
        Enqueue(b"a/", b"own", b"", 1, 9),
        Put(b"a/own", b"read", 1),
        Transaction((), (Put(b"a/y", b"", 1), Put(b"a/x", b"", 1))),
        Release(b"a/own", 1),
    ]
    for step, change in enumerate([Put(others % number) for number in range(50)] + 5 * cycle):
        state.apply(change, Context(step + 1, 0, 1.0, 1))
    assert len(scanned) == 50


def test_queue_name_that_cannot_be_indexed_is_rejected():
    check(Claim(b"claims/q", 1, 1, 9))
    with pytest.raises(StoreError, match="must not contain"):
        check(Claim(b"q/claims", 1, 1, 9))


def test_indexed_wait_queue_keeps_its_order_and_its_writers(monkeypatch):
    monkeypatch.setattr(indexes, "WORTH_INDEXING", 2)
    state = StoreState()

    def join(id, value):
        return outcome(state, Enqueue(b"l/", b"%d" % id, value, id, 9, 1, value == b"read"), id)

    assert not any(join(id, b"read").blockers for id in range(1, 5))
    writer = join(5, b"write")
    assert join(6, b"read").blockers == join(7, b"read").blockers == (b"l/5",)
    for revision in (0, 3):
        for bound in (0, writer.token):
            query = Range(b"l/", b"l0", revision=revision, max_create_revision=bound)
            assert state.read_ranges([query]) == [state.space.range(query)]
    outcome(state, Transaction((), (Put(b"l/z", b""), Put(b"l/y", b""))), 8)
    assert join(9, b"write").blockers == (b"l/z",)


def test_indexed_work_queue_finds_returned_and_urgent_entries(monkeypatch):
    monkeypatch.setattr(indexes, "WORTH_INDEXING", 1)
    state, queue = StoreState(), b"q"
    for id in range(1, 5):
        outcome(state, QueuePut(queue, b"%d" % id), id)
        outcome(state, Claim(queue, 5, id, 9), id)
    outcome(state, Settle(queue, b"", 1, Verdict.FAILED), 5)
    outcome(state, QueuePut(queue, b"urgent", 0), 6)
    values = [outcome(state, Claim(queue, 5, id, 9), id).value for id in (7, 8, 9)]
    assert values == [b"urgent", b"1", b""]


def available_by_scan(state):
    keys = state.space.keys
    return [
        kv.key
        for queue in map(QueueKeys, (b"claims", b"q"))
        for kv in keys.values(queue.entries + b"\0", end_of_directory(queue.entries))
        if keys.get(queue.claims + kv.key.removeprefix(queue.entries)) is None
    ]


@pytest.mark.sample(1, "seed")
@pytest.mark.parametrize("seed", range(3))
def test_available_entries_are_those_without_a_claim(seed, monkeypatch):
    monkeypatch.setattr(keyspace, "BULK_DELETE_KEYS", 2)
    rng, state, most = random.Random(seed), StoreState(), 0
    for step in range(1, 400):
        part = rng.choice([b"queue/q/claims/", b"queue/q/entries/"])
        bulk = Delete(part, end_of_directory(part))
        outcome(state, bulk if step % 100 == 0 else random_change(rng, state), step)
        assert list(state.space.available.keys.values()) == available_by_scan(state)
        most = max(most, len(state.space.available.keys))
    assert most > 5
    assert list(reloaded(state).space.available.keys.values()) == available_by_scan(state)

"""Queue entries that are added as one run have the effects and errors of single puts."""

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.state import Context, whole
from clusterconsensus.store import Delete, Put, StoreError, StoreState, Transaction
from clusterconsensus.store.model import layout
from clusterconsensus.store.model.atomic_operations import AppendMany, NewEntry
from clusterconsensus.store.model.limits import MAX_STEPS, MAX_VALUE_BYTES, OPERATION_STEPS, Cost
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.store.replicated.available import AvailableEntries
from clusterconsensus.store.replicated.draft import Draft
from clusterconsensus.store.replicated.sorted_map import SortedMap
from tests.store.states import contents, work

COUNT = 40
MANY = AppendMany(b"q", tuple(NewEntry(b"%d" % n) for n in range(COUNT)))
NAMES = layout.names_from(layout.timed_name(100, 2, 1.0, 0.0), COUNT)
"""The names that ``MANY`` gives its entries as the second write of a store."""


def entry(name, queue=b"q"):
    return b"queue/%b/entries/%b" % (queue, name)


def claim(name):
    return b"queue/q/claims/" + name


def writing(kind, keys):
    return Transaction((), tuple(map(kind, keys)))


def outcome_of(changes):
    state, results = StoreState(), []
    for sequence, change in enumerate(changes, 1):
        try:
            results.append(state.apply(change, Context(sequence, 0, 1.0, 1, level=FEATURE_LEVEL)))
        except StoreError as error:
            results.append(repr(error))
        available = list(state.space.available.keys.values())
        assert available == list(AvailableEntries(state.space.keys).keys.values())
    return results, contents(state), whole(state.snapshot())


ENTRIES = [entry(name) for name in NAMES]
HISTORIES = {
    "empty queue": [MANY, MANY],
    "first name is taken": [Put(ENTRIES[0], b"old"), MANY],
    "last name is taken": [Put(ENTRIES[-1], b"old"), MANY],
    "a key lies between": [Put(ENTRIES[5] + b"x"), MANY],
    "first name is claimed": [Put(claim(NAMES[0])), MANY],
    "last name is claimed": [Put(claim(NAMES[-1])), MANY],
    "quota is exceeded": [SetQuota(2000), Put(b"k"), MANY, Put(b"after")],
    "entries are put twice": [writing(Put, ENTRIES)] * 2,
    "entries are put in reverse": [writing(Put, reversed(ENTRIES))],
    "entries are deleted": [writing(Put, ENTRIES), writing(Delete, ENTRIES)],
    "entries are claimed": [writing(Put, ENTRIES), writing(Put, map(claim, NAMES))],
    "two queues": [Put(b"queue/r/claims/a"), writing(Put, [*ENTRIES, entry(b"a", b"r")])],
}


@pytest.mark.essential
@pytest.mark.parametrize("changes", HISTORIES.values(), ids=HISTORIES)
def test_run_has_the_effects_of_single_puts(changes, monkeypatch):
    together = outcome_of(changes)
    monkeypatch.setattr(SortedMap, "has_between", lambda *_: True)
    assert together == outcome_of(changes)


def test_run_above_the_cost_limit_counts_the_steps_of_single_puts():
    state = StoreState()
    cost = Cost(batch_steps=MAX_STEPS - 3 * OPERATION_STEPS)
    draft = Draft(state.space, state.leases, Context(1, 0, 1.0, 1), cost)
    with pytest.raises(StoreError, match="steps"):
        draft.put_sorted(ENTRIES, ENTRIES)
    assert cost.steps == 3 * OPERATION_STEPS


def test_oversized_entry_among_others_is_refused():
    change = AppendMany(b"q", (NewEntry(b""), NewEntry(bytes(MAX_VALUE_BYTES + 1))))
    [result], *_ = outcome_of([change])
    assert result.startswith("RequestTooLargeError")


def test_entry_of_a_run_takes_few_calls():
    change = AppendMany(b"q", (NewEntry(b"v"),) * 500)
    assert work(StoreState().apply, change, Context(1, 0, 1.0, 1, level=FEATURE_LEVEL)) < 6 * 500

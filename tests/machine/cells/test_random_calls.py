"""Random calls, failures, inner failures and queries end as they do in plain Python."""

import pytest

from clusterconsensus.machine.cells.indexing import overlay, upkeep
from clusterconsensus.machine.cells.sessions import cache, calls, checkout, savepoints, views
from clusterconsensus.machine.cells.stored import links, store
from clusterconsensus.machine.cells.values import chunks, plain_writer, reader, writer
from tests.machine.cells.kit import plant
from tests.machine.cells.random_calls import compare
from tests.support.searches import how_many

CALLS = 30


@pytest.mark.search
@pytest.mark.essential
@pytest.mark.parametrize("seed", range(how_many(6, 600)))
def test_engines_and_direct_calls_equal_plain_python(seed):
    compare(seed, CALLS)


FAULTS = {
    "an object that is met twice is copied": (
        writer.Writer, "_link", "self.is_void |= identity in self.seen", "pass"
    ),
    "an object that only others hold is not written": (
        checkout.Checkout, "held_by_others", "if not self", "if False and not self"
    ),
    "a chunk is compared by its first item": (
        chunks._Finder, "has_at", "map(is_not, own,", "map(is_not, own[:1],"
    ),
    "a chunk holds mutable items": (
        writer.Writer, "tree", "self._mutable_count += 1", "pass"
    ),
    "a set is not sorted": (
        plain_writer.PlainWriter, "members", "sorted(trees, key=pack)", "trees[::-1]"
    ),
    "a cycle is hashed too early": (
        reader.Reader, "_load_objects", "has_cycle or are_loaded", "False"
    ),
    "a cycle is never freed": (
        links.Links, "unreachable", "if any(holder not in suspects", "if any(True"
    ),
    "a cleared table keeps its links": (
        store.Store, "_clear", "and name in self.links.sections", "and False"
    ),
    "a query gets an outdated shared object": (
        cache.Cache, "follow", "if OBJECTS in changes.cells", "if False"
    ),
    "a savepoint misses the rows": (
        views.WorkingTable, "__getitem__", "caller.protect(row)", "pass"
    ),
    "a savepoint misses the arguments": (
        calls.Call, "call", "[*args[1:], *named.values()]", "[]"
    ),
    "an undo keeps the order of a dict": (
        savepoints, "_restore", "or not all(map(is_, value, keys, strict=True))", ""
    ),
    "a lookup misses a change in place": (
        overlay.Overlay, "refresh", "keys.update(dict.fromkeys(self._altered()))", "pass"
    ),
    "a lookup misses a shared record": (
        calls.Call, "overlay", "if can_change and draft.stored", "if False"
    ),
    "an index misses a shared record": (
        upkeep.Indexes, "follow", "holders.setdefault(name, []).append(key)", "pass"
    ),
}  # fmt: skip
FIRST_SEEDS = {
    "an object that only others hold is not written": 28,
    "a chunk holds mutable items": 9,
    "a savepoint misses the arguments": 5,
    "a lookup misses a change in place": 28,
    "a lookup misses a shared record": 58,
}
"""The search for a rare fault begins where it has last found it."""


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_caught(fault, monkeypatch):
    plant(monkeypatch, *FAULTS[fault])
    with pytest.raises((AssertionError, AttributeError, KeyError, pytest.fail.Exception)):  # noqa: PT012
        for seed in range(FIRST_SEEDS.get(fault, 0), 150):
            compare(seed, CALLS)

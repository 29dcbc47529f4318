"""Random calls of an atomic class end as those of a twin that is restored from a deep copy."""

from collections import OrderedDict, deque

import pytest

from clusterconsensus.machine.atomic import columns, layouts, plan, table, undo_log
from tests.machine.atomic.random_calls import compare_with_twin
from tests.support.searches import how_many

CALLS = 60


@pytest.mark.search
@pytest.mark.essential
@pytest.mark.parametrize("batch", range(how_many(2, 100)))
def test_failed_call_changes_nothing_and_successful_call_equals_the_plain_one(batch, monkeypatch):
    for seed in range(5 * batch, 5 * batch + 5):
        monkeypatch.setattr(undo_log, "MIN_BULK", 1 + seed % 3)
        monkeypatch.setattr(table, "MIN_READ_AHEAD", 1)
        compare_with_twin(seed, CALLS)


def without_restoring(saver):
    return lambda value, steps: saver(value, [])


def forget(kind):
    return lambda patch: patch.setitem(
        layouts._ITEM_SAVERS, kind, without_restoring(layouts._ITEM_SAVERS[kind])
    )


def replace(owner, name, fault, **options):
    return lambda patch: patch.setattr(owner, name, fault, **options)


def restore_without_order(items, saved):
    for key in items.keys() - saved.keys():
        del items[key]
    dict.update(items, saved)


def is_own_class(hint):
    return isinstance(hint, type) and hint.__module__ != "typing"


class WithoutReferences(set):
    def issuperset(self, kinds):
        return True


def write_through(self, key, value):
    self._gone.discard(key)
    self._rows[key] = value


FAULTS = {
    **{kind.__name__: forget(kind) for kind in (list, OrderedDict, deque, set)},
    "bytearray": replace(layouts, "_buffer_saver", lambda kind: lambda items, steps: ()),
    "order of a dict": replace(layouts, "_restore_dict", restore_without_order),
    "slots": replace(layouts, "_slots_saver", lambda slots: lambda record, steps: ()),
    "replaced __dict__": replace(
        layouts, "restore_attributes", lambda record, saved: layouts._restore_dict(*saved)
    ),
    "content of a tuple": lambda patch: patch.setitem(layouts._ITEM_SAVERS, tuple, lambda *_: ()),
    "parts of a frozen record": replace(
        plan, "are_immutable", lambda *hints: all(map(is_own_class, hints))
    ),
    "nested objects": replace(layouts, "set", WithoutReferences, raising=False),
    "scan of a table": replace(undo_log.UndoLog, "save_all", lambda *_: None),
    "columns of dicts": replace(columns, "_restore_dicts", lambda *_: None),
    "columns of slots": replace(columns, "_restore_slots", lambda *_: None),
    "many containers": replace(columns, "_restore_each", lambda *_: None),
    "one key in an inner call": replace(table.Table, "_save_key", lambda *_: None),
    "all keys in an inner call": replace(table.Table, "save_keys", lambda *_: None),
    "write of a table": replace(table.Table, "__setitem__", write_through),
    "commit of a table": replace(
        table.Pending, "commit", lambda self: self.rows.update(self.added)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_found(fault, monkeypatch):
    monkeypatch.setattr(plan, "LAYOUTS", layouts.Layouts(layouts._inspect))
    monkeypatch.setattr(undo_log, "MIN_BULK", 3)
    monkeypatch.setattr(table, "MIN_READ_AHEAD", 1)
    FAULTS[fault](monkeypatch)
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(40):
            compare_with_twin(seed, CALLS)

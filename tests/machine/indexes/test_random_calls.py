"""An index gives what a scan of its table would give, whatever the calls do."""

import pytest

from clusterconsensus.machine.atomic import table
from clusterconsensus.machine.indexes import (
    blocks,
    catalog,
    holders,
    lookup,
    sorting,
    unheld,
    upkeep,
    watched,
)
from tests.machine.indexes.random_calls import run
from tests.machine.readings.random_readings import use_short_steps
from tests.support.searches import how_many


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    use_short_steps(monkeypatch)
    monkeypatch.setattr(blocks, "BLOCK", 4)
    monkeypatch.setattr(sorting, "SORTED_AT_ONCE", 8)
    monkeypatch.setattr(sorting, "PACKED_AT_ONCE", 2)
    monkeypatch.setattr(lookup, "FEW_KEYS", 3)
    monkeypatch.setattr(lookup, "FEW_ROWS", 3)
    monkeypatch.setattr(catalog, "MIN_BULK", 3)
    monkeypatch.setattr(watched, "PATIENCE", 0)


@pytest.mark.essential
@pytest.mark.search
@pytest.mark.parametrize("seed", range(how_many(3, 300)))
def test_random_calls_end_as_those_of_a_twin_that_scans(seed):
    outcomes = run(seed, calls=200, size=(6, 15, 40)[seed % 3])
    if not (outcomes["refused"] and outcomes["compared"]):  # both are rare
        outcomes += run(seed + 1_000, calls=600, size=6)
    assert min(outcomes[each] for each in ("done", "failed", "refused", "compared")) > 0


class _NoSpans(set):
    def add(self, _):
        pass


def _span_without_copy(self, *args, span=blocks.Blocks.span, **named):
    self._spans = _NoSpans()
    return span(self, *args, **named)


def _add_row_alone(row, parts, _):
    parts[id(row)] = row
    return [id(row)]


BUGS = {
    "no undo": (upkeep.Changes, "_rewind", lambda *_: None),
    "no second look": (watched.WatchedRows, "altered", lambda *_: ([], 0)),
    "a resting row is never checked again": (watched.WatchedRows, "wake", lambda *_: None),
    "held rows rest": (watched, "unheld_rows", lambda rows, *_: {k: [id(rows[k])] for k in rows}),
    "held parts are missed": (unheld, "_add_parts", _add_row_alone),
    "weak references are missed": (unheld, "getweakrefcount", lambda _: 0),
    "undone writes are missed": (table, "_note_undone", lambda *_: None),
    "no constraints": (upkeep.Changes, "_enforce", lambda *_: None),
    "an assigned table is missed": (upkeep.Changes, "_is_tracked", lambda *_: True),
    "the written key is kept": (upkeep, "_own_key", lambda _, key: key),
    "shared parts never change": (holders, "_content_of", lambda _: []),
    "parts leak": (holders.Holders, "unlink", lambda *_: None),
    "a result follows the index": (blocks.Blocks, "span", _span_without_copy),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_random_calls_find_a_deliberate_bug(bug, monkeypatch):
    monkeypatch.setattr(*BUGS[bug])
    with pytest.raises((AssertionError, IndexError)):  # noqa: PT012
        for seed in range(10):
            run(seed, calls=600, size=30)

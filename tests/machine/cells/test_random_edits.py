"""No sequence of edits, rollbacks and calls of mixed versions changes or drops a stored value."""

import pytest

from clusterconsensus.machine.cells.layouts import binding, conversions, matching
from clusterconsensus.machine.cells.sessions import checkout, replica, transaction
from tests.machine.cells.kit import plant
from tests.machine.cells.random_edits import compare
from tests.support.searches import how_many

STEPS = 40


@pytest.mark.search
@pytest.mark.essential
@pytest.mark.parametrize("seed", range(how_many(6, 600)))
def test_members_with_edited_classes_equal_the_model(seed):
    counts = compare(seed, STEPS)
    assert counts["started"] or counts["refused starts"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [31, 68])
def test_shared_record_that_has_become_frozen_is_not_written_by_a_read(seed):
    assert compare(seed, STEPS)["started"]


FAULTS = {
    "a call drops an unknown field": (
        checkout.Checkout, "load", "if self.reader.loss:", "if False:"
    ),
    "a fill follows the latest default": (
        binding.Binding, "_add_defaults", "(*shape.fields, *shape.fills)", "shape.fields"
    ),
    "a differing fill is dropped": (
        conversions.Conversion, "_build", "reader.loss or self._certain_loss", "reader.loss"
    ),
    "moved values of an enum pass": (
        matching, "moved_code", "if reader != name and", "if False and"
    ),
    "a renamed class is a new one": (matching, "_class_pairs", "by_place + by_name", "by_name"),
    "a row that is only read is written": (
        transaction.Transaction, "_differing", "if differing and", "if False and"
    ),
    "keys stay unreadable after a new layout": (
        replica.Replica, "_follow_catalog", "self._bind()", "pass"
    ),
}  # fmt: skip
FIRST_SEEDS = {"a renamed class is a new one": 7}
"""The search for a rare fault begins where it has last found it."""


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_is_caught(fault, monkeypatch):
    plant(monkeypatch, *FAULTS[fault])
    with pytest.raises((AssertionError, KeyError)):  # noqa: PT012
        for seed in range(FIRST_SEEDS.get(fault, 0), 150):
            compare(seed, STEPS)

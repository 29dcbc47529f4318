"""A snapshot or a digest between calls equals one for which the calls have waited."""

# ruff: noqa: RUF012

import functools
import weakref
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from clusterconsensus import Index, Machine, Table
from clusterconsensus.machine.atomic.observers import observers_by_machine_id, spoil_readings
from clusterconsensus.machine.readings import watch
from clusterconsensus.machine.readings.earlier_state import (
    EarlierState,
    StoppedState,
    read_beside_calls,
)
from clusterconsensus.machine.readings.references import Survey
from clusterconsensus.machine.readings.watch import SpoiledError
from tests.machine.readings.random_readings import (
    compare_with_stopped,
    digest_of,
    finish,
    snapshot_of,
    use_short_steps,
)
from tests.support.searches import how_many


@pytest.mark.search
@pytest.mark.essential
@pytest.mark.parametrize("batch", range(how_many(2, 400)))
def test_reading_between_random_calls_equals_that_of_the_stopped_machine(batch, monkeypatch):
    use_short_steps(monkeypatch)
    for seed in range(3 * batch, 3 * batch + 3):
        # With caches, a reading may give up: it cannot tell a new object there from an old one.
        with suppress(SpoiledError) if seed % 2 else nullcontext():
            compare_with_stopped(seed)


def do_nothing(*_):
    pass


FAULTS = {
    "values are not copied": (EarlierState, "on_value", do_nothing),
    "tables are not copied": (EarlierState, "on_table", do_nothing),
    "live containers are iterated": (EarlierState, "stable", StoppedState.stable),
    "live columns are read": (EarlierState, "earlier", StoppedState.earlier),
    "live chunks are encoded": (EarlierState, "whole", StoppedState.whole),
    "exposed objects are not copied": (Survey, "finish", lambda self: self.close() or []),
    "a survey ignores calls": (Survey, "_take", do_nothing),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_planted_fault_gives_a_wrong_result_that_the_comparison_finds(fault, monkeypatch):
    use_short_steps(monkeypatch)
    monkeypatch.setattr(*FAULTS[fault])
    monkeypatch.setattr(EarlierState, "_find_exposed", lambda _: iter(()))

    def search():
        for seed in range(3, 1200, 6):  # with caches, but no cycles that a fault could loop in
            with suppress(SpoiledError):
                compare_with_stopped(seed)

    with pytest.raises(AssertionError, match="differ with the seed"):
        search()


@dataclass
class Account:
    cents: int
    notes: list[list[int]]


class Bank(Machine):
    accounts: Table[int, Account] = {}
    pairs: Table[tuple[int, int], int] = {}
    by_cents = Index(accounts, lambda account: account.cents)
    by_pair = Index(pairs)
    recent: list[list[int]] = []

    def fill(self, count: int) -> None:
        notes = [[1]]
        self.accounts.update({key: Account(key, notes if key < 2 else []) for key in range(count)})
        self.pairs.update({(key, key): 0 for key in range(count)})

    def pay(self, key: int) -> None:
        self.accounts[key].cents += 1

    def pay_richest(self) -> None:
        for account in self.by_cents(reverse=True, limit=1).values():
            account.cents += 1

    def run(self, function: object) -> None:
        function(self)


@pytest.fixture
def bank(monkeypatch):
    use_short_steps(monkeypatch)
    machine = Bank()
    machine.fill(250)
    yield machine
    assert id(machine) not in observers_by_machine_id


def exposed_in(machine):
    survey = Survey(machine)
    finish(survey.steps())
    return survey.finish()


def begin(machine, reader_of=digest_of, exposed=None):
    """Return the steps of a reading that has begun, and their right result."""
    expected = finish(reader_of(machine)())
    steps = read_beside_calls(machine, reader_of(machine), exposed)
    next(steps)
    return steps, expected


def cached(value):
    function = functools.cache(lambda holder=[value]: holder.pop())
    function()
    return function


def in_attributes(account):
    attributes = vars(account)
    return lambda: attributes


REFERENCES = {
    "closure": lambda account: lambda: account,
    "weak": weakref.ref,
    "cache": cached,
    "bound method": lambda account: account.notes.append,
    "attributes": in_attributes,
}


def change_through(reference):
    if getattr(reference, "__name__", "") == "append":
        reference([2])
    elif type(found := reference()) is dict:
        found["notes"] = [[2]]
    else:
        found.notes = [[2]]


@pytest.mark.parametrize("kind", [*REFERENCES][:-1])
def test_change_through_an_earlier_reference_is_left_out_even_if_that_is_dropped(bank, kind):
    held = [REFERENCES[kind](bank.accounts[249])]
    steps, expected = begin(bank, snapshot_of, exposed_in(bank))
    bank.run(lambda _: change_through(held.pop()))
    assert finish(steps) == expected


def test_exposed_attributes_of_a_record_spoil_a_snapshot(bank):
    held = [in_attributes(bank.accounts[249])]
    steps, _ = begin(bank, snapshot_of, exposed_in(bank))
    bank.run(lambda _: change_through(held.pop()))
    with pytest.raises(SpoiledError, match="from outside the state"):
        finish(steps)


@pytest.mark.parametrize("kind", REFERENCES)
def test_reference_that_a_query_takes_meanwhile_spoils_a_reading(bank, kind):
    steps, _ = begin(bank)
    reference = REFERENCES[kind](bank.accounts[249])
    bank.run(lambda _: change_through(reference))
    with pytest.raises(SpoiledError, match="from outside the state"):
        finish(steps)


def test_reference_to_a_whole_table_spoils_a_reading(bank):
    rows = bank.accounts
    steps, _ = begin(bank)
    bank.run(lambda _: rows[249].notes.append([2]))
    with pytest.raises(SpoiledError, match="from outside the state"):
        finish(steps)


@pytest.mark.parametrize("reader_of", [snapshot_of, digest_of])
def test_indexes_expose_nothing_and_their_rows_are_copied(bank, reader_of):
    assert exposed_in(bank) == []
    steps, expected = begin(bank, reader_of)
    bank.pay_richest()
    assert finish(steps) == expected


def test_call_that_uses_too_much_succeeds_and_spoils_the_reading(bank, monkeypatch):
    monkeypatch.setattr(watch, "CALL_OBJECTS", 100)
    steps, _ = begin(bank)
    for key in range(250):  # each call has its own allowance
        bank.pay(key)
    next(steps)
    steps.close()
    steps, _ = begin(bank)
    bank.run(lambda self: self.accounts.clear())
    assert not bank.accounts
    with pytest.raises(SpoiledError, match="accounts would need more than 100 objects"):
        finish(steps)


def test_values_that_calls_have_stored_are_not_copied(bank):
    def rebuild(self):
        self.recent = [*self.recent, [0]]
        self.accounts[7] = Account(self.accounts[7].cents, [])

    steps, expected = begin(bank)
    bank.run(rebuild)
    first = weakref.ref(bank.accounts[7])
    [state] = observers_by_machine_id[id(bank)]
    count = len(state._copies)
    bank.run(rebuild)
    assert (len(state._copies), first()) == (count, None)
    assert finish(steps) == expected


def test_change_without_a_undo_log_spoils_a_reading(bank):
    steps, _ = begin(bank)
    spoil_readings(bank, "the cluster was restored")
    with pytest.raises(SpoiledError, match="restored"):
        finish(steps)


def test_call_that_stores_a_compiled_value_succeeds_as_without_a_reading():
    class Shelf(Machine):
        items: Table[int, Any] = {}

        def store(self) -> None:
            self.items[1] = map(str, [1])

    shelf = Shelf()
    steps, _ = begin(shelf)
    shelf.store()
    assert 1 in shelf.items
    with pytest.raises(SpoiledError, match="cannot be read"):
        finish(steps)

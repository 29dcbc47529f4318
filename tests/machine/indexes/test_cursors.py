"""Cursors in the other direction, with another beginning, and across feature levels."""

# ruff: noqa: RUF012

import itertools
from dataclasses import make_dataclass
from typing import Any

import pytest

from clusterconsensus import Index, Machine, Refusal, Table
from clusterconsensus.calls import refusals
from clusterconsensus.errors import QueryError
from clusterconsensus.state import Context

NAMES = ["aa", "ab", "ab", "ab", "abc", "b", "ba", "bb"]


class Names(Machine):
    names: Table[int, str] = dict(enumerate(NAMES))
    by_name = Index(names, str)

    def page(
        self, cursor: str | None, start: str | None, back: bool
    ) -> tuple[list[int], str | None]:
        found = self.by_name(limit=2, cursor=cursor, starts_with=start, reverse=back)
        return list(found), found.next


class Pets(Machine):
    """Its first table keys differ only in their classes."""

    ages: Table[Any, int] = {
        **{make_dataclass(name, ["number"], frozen=True)(1): 3 for name in ("Cat", "Dog", "Eel")},
        frozenset("ab"): 3,
    }
    by_age = Index(ages, int)


class LateNames(Names, version=2, atomic_since=2):
    pass


def page_at(level, cursor=None, start=None, *, back=False, kind=Names):
    context = Context(1, 0, 0.0, 0, level=level, version=1)
    return kind().apply(["page", [cursor, start, back], {}], context)


@pytest.mark.essential
@pytest.mark.parametrize("reverse", [False, True])
def test_cursor_divides_the_rows_in_both_directions(reverse):
    for index in (Names().by_name, Pets().by_age):
        rows = list(index(reverse=reverse))
        for size in range(1, len(rows)):
            cursor = index(limit=size, reverse=reverse).next
            assert list(index(cursor=cursor, reverse=reverse)) == rows[size:]
            assert list(index(cursor=cursor, reverse=not reverse)) == rows[:size][::-1]


@pytest.mark.essential
def test_cursor_of_another_beginning_is_refused():
    index = Names().by_name
    for made, used in itertools.permutations([None, "a", "ab", "b"], 2):
        with pytest.raises(ValueError, match="does not belong to this lookup"):
            index(starts_with=used, cursor=index(starts_with=made, limit=1).next)
    with pytest.raises(ValueError, match="does not belong to this lookup"):
        index(starts_with="a", cursor=page_at(11, start="b")[1])


@pytest.mark.parametrize(("reverse", "rest"), [(False, ["b", "c"]), (True, ["b", "a"])])
def test_next_page_has_a_row_that_was_added_after_the_last_one(reverse, rest):
    names = Names()
    names.names = {0: "a", 1: "c"}
    cursor = names.by_name(limit=1, reverse=reverse).next
    names.names = {0: "a", 1: "c", 2: "b"}
    assert list(names.by_name(cursor=cursor, reverse=reverse).values()) == rest


def test_cursor_stays_valid_with_other_bounds():
    index = Names().by_name
    assert list(index(at_most="b", cursor=index(at_most="ab", limit=3).next)) == [3, 4, 5]


@pytest.mark.essential
@pytest.mark.parametrize("cursor", ["", "12", "\xe9"])
def test_invalid_cursor_reaches_a_client_as_a_refusal_and_a_value_error(cursor):
    with pytest.raises(Refusal) as raised:
        Names().by_name(cursor=cursor)
    sent = refusals.marked(QueryError("query raised"), refusals.received(raised.value))
    received = refusals.with_own_class(sent)
    assert isinstance(received, Refusal)
    assert isinstance(received, ValueError)


@pytest.mark.parametrize("back", [False, True])
@pytest.mark.parametrize("start", [None, "a"])
def test_each_level_continues_the_cursors_of_the_other(start, back):
    for made, used in [(11, 12), (12, 11)]:
        _, cursor = page_at(made, None, start, back=back)
        keys, _ = page_at(used, cursor, start, back=back)
        assert keys == list(Names().by_name(starts_with=start, reverse=back))[2:4]


@pytest.mark.parametrize("kind", [Names, LateNames])
def test_call_of_level_11_keeps_its_cursor_its_page_and_its_error(kind):
    _, cursor = page_at(11, kind=kind)
    assert cursor == "A2FiAAEAAr_wAAAAAAAAAufgARw" != page_at(12, kind=kind)[1]
    assert page_at(11, cursor, back=True, kind=kind) == ([0], None)
    assert page_at(11, cursor, "b", kind=kind)[0] == [5, 6]
    with pytest.raises(ValueError, match="does not belong") as raised:
        page_at(11, "12", kind=kind)
    assert type(raised.value) is ValueError

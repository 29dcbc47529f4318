"""A call with many lookups does not check all its rows for each, and still finds every change."""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec
import pydantic
import pytest

from clusterconsensus import Index, Machine, Refusal, Table
from clusterconsensus.machine.atomic import advice
from clusterconsensus.machine.indexes import unheld, watched
from clusterconsensus.machine.indexes.catalog import guard_indexes
from clusterconsensus.machine.indexes.upkeep import Changes


@dataclass
class Plain:
    code: int
    tags: list[int] = field(default_factory=list)


@dataclass(slots=True)
class Slotted:
    code: int
    place: tuple[int, int] = (0, 0)


class Model(pydantic.BaseModel):
    code: int


class Compact(msgspec.Struct, gc=False):
    code: int


def users_with(row_type):
    class Users(Machine):
        rows: Table[int, row_type] = {}  # noqa: RUF012
        spare: Table[int, row_type] = {}  # noqa: RUF012
        by_code = Index(rows, lambda row: row.code, unique=True)

        def _add(self, number):
            if not self.by_code(number // 2):
                self.rows[number] = row_type(code=number // 2)

        def insert(self, count: int) -> None:
            for number in range(count):
                self._add(number)

        def add(self, number: int) -> None:
            is_known = bool(self.by_code(number // 2))
            self.rows[number] = row_type(code=number // 2)
            if is_known and self.by_code(number // 2).first():
                raise Refusal("duplicate")

        def skip_failures(self, count: int) -> None:
            for number in range(count):
                with suppress(Refusal):
                    self.add(number)

        def only_failures(self, count: int) -> None:
            self.insert(count)
            for number in range(1, count, 2):
                with suppress(Refusal):
                    self.add(number)

        def renumber(self, count: int) -> None:
            for code in range(count // 2):
                self.by_code(code).first().code = -1 - code

        def move(self, code: int) -> None:
            self.by_code(code).first().code = -1 - code
            if code % 10 == 9:
                raise Refusal("undone")

        def renumber_some(self, count: int) -> None:
            for code in range(count // 2):
                with suppress(Refusal):
                    self.move(code)

        def drop_spare(self) -> None:
            self.spare[0] = row_type(code=9)
            self.by_code(0)
            raise Refusal("undone")

        def share(self) -> None:
            self.spare[0] = self.rows[0]

        def change_through_spare(self) -> list[int]:
            self.rows.get(0)
            with suppress(Refusal):
                self.drop_spare()
            self.spare[0].code = 7
            return list(self.by_code(7))

    users = Users()
    guard_indexes(users)
    return users


@pytest.fixture
def work(monkeypatch):
    """Counts the rows that lookups check, and those whose entries are computed."""
    counts = Counter()
    altered, update = watched.WatchedRows.altered, Changes._update

    def counting_altered(*args):
        keys, count = altered(*args)
        counts["checks"] += count
        return keys, count

    def counting_update(changes, keys):
        counts["entries"] += len(keys)
        update(changes, keys)

    monkeypatch.setattr(watched.WatchedRows, "altered", counting_altered)
    monkeypatch.setattr(Changes, "_update", counting_update)
    monkeypatch.setattr(advice, "SLOW_COST", 10**12)
    return counts


@pytest.mark.essential
@pytest.mark.parametrize("row_type", [Plain, Slotted, Model, Compact])
@pytest.mark.parametrize(
    "method", ["insert", "skip_failures", "only_failures", "renumber", "renumber_some"]
)
def test_lookup_checks_only_the_rows_that_the_call_holds(row_type, method, work, monkeypatch):
    monkeypatch.setattr(watched, "PATIENCE", 0)
    users = users_with(row_type)
    if method.startswith("renumber"):
        users.insert(60)
        work.clear()
    getattr(users, method)(60)
    assert len(users.rows) == 30
    assert 0 < work["checks"] < 6 * 60
    assert 0 < work["entries"] < 8 * 60


@pytest.mark.slow
def test_checks_and_searches_grow_much_slower_than_the_square_of_a_batch(work, monkeypatch):
    def counting_search(rows, copies, pending, undo_log):
        work["checks"] += unheld.search_cost(len(rows), pending, undo_log)
        return unheld.unheld_rows(rows, copies, pending, undo_log)

    monkeypatch.setattr(watched, "unheld_rows", counting_search)
    users_with(Plain).insert(2_000)
    small = work.pop("checks")
    users_with(Plain).insert(16_000)
    assert work["checks"] < 16 * small  # the square would give 64


def test_row_that_an_undo_puts_back_into_another_table_is_still_checked(monkeypatch):
    monkeypatch.setattr(watched, "PATIENCE", 0)
    users = users_with(Plain)
    users.insert(1)
    users.share()
    assert users.change_through_spare() == [0]


def test_row_that_rests_is_checked_again_once_the_call_gets_it(monkeypatch):
    class Users(type(users_with(Plain))):
        def revisit(self) -> list[int]:
            self.insert(40)
            self.rows[0].code = -1
            return list(self.by_code(-1))

    monkeypatch.setattr(watched, "PATIENCE", 0)
    assert Users().revisit() == [0]

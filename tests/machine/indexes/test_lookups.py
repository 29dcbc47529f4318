"""Lookups, constraints and declarations of indexes, in direct calls."""

# ruff: noqa: RUF012

import copy
import io
import itertools
import pickle
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import pytest

from clusterconsensus import Index, Machine, Refusal, Table, outbox, query
from clusterconsensus.machine.atomic import advice
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.indexes.blocks import Blocks
from clusterconsensus.machine.indexes.catalog import catalog_of, guard_indexes, index_problems
from clusterconsensus.simulation import check_state
from clusterconsensus.testing import with_context
from tests.machine.indexes.random_calls import check_fresh


def guarded(machine):
    """Return a machine that keeps its indexes between calls, as in a member."""
    guard_indexes(machine)
    return machine


class Values(Machine):
    values: Table[Any, Any] = {}
    by_value = Index(values, lambda value: value)
    in_order = Index(values)

    def put(self, key: Any, value: Any) -> None:
        self.values[key] = value

    def remove(self, key: Any) -> None:
        del self.values[key]


def filled(*values):
    machine = guarded(Values())
    for key, value in enumerate(values):
        machine.put(key, value)
    return machine


class Room(NamedTuple):
    hotel: str
    number: int


def test_lookup_is_printed_and_copied_as_a_dict_in_its_order():
    found = filled("b", "a").by_value()
    assert repr(found) == "{1: 'a', 0: 'b'}"
    for copied in (copy.deepcopy(found), pickle.loads(pickle.dumps(found))):
        assert (type(copied), list(copied.items())) == (dict, [(1, "a"), (0, "b")])


def test_one_argument_is_one_part_even_if_it_is_a_tuple():
    room, may = Room("harbour", 12), date(2030, 5, 1)
    rooms = filled((Room("harbour", 13), may), (room, date(2030, 6, 1)), (room, may))
    assert list(rooms.by_value(room)) == [2, 1]
    assert list(rooms.by_value(room, at_most=may)) == [2]
    assert list(rooms.by_value(room, may)) == list(rooms.by_value((room, may))) == [2]
    assert list(rooms.by_value(above=room)) == [0]


def test_tuple_gives_several_parts_of_a_key_or_a_bound():
    pairs = filled(("b", 1), ("a", 2), ("a", 1))
    assert list(pairs.by_value(("a", 2))) == [1]
    assert list(pairs.by_value(above=("a", 1))) == [1, 0]
    assert list(pairs.by_value(at_most="a", reverse=True)) == [1, 2]


def test_tuple_is_one_part_although_all_rows_have_none_there():
    assert not filled((None, date.min)).by_value(Room("harbour", 12))
    assert not filled(("a", None)).by_value("a", at_least=(2030, 1))
    assert list(filled((None, 1), (None, 2)).by_value((None, 2))) == [1]


def test_range_leaves_out_none_and_nan():
    pairs = filled(("a", float("nan")), ("a", 1), ("a", None), None)
    assert list(pairs.by_value("a")) == [2, 1, 0]
    assert list(pairs.by_value("a", at_least=0)) == list(pairs.by_value("a", below=9)) == [1]
    assert list(pairs.by_value("a", None)) == [2]


def test_starts_with_finds_text_and_bytes():
    texts = filled("ab", "a", "a\0", "b", "", "a\U0010ffff")
    assert list(texts.by_value(starts_with="a")) == [1, 2, 0, 5]
    assert list(texts.by_value(starts_with="a\0")) == [2]
    assert len(texts.by_value(starts_with="")) == 6
    assert list(filled(b"\xff\xff", b"\xfe", b"\xff").by_value(starts_with=b"\xff")) == [2, 0]


@pytest.mark.essential
@pytest.mark.parametrize(
    ("key", "options", "text"),
    [
        ((1,), {}, r"key\[0\] is text, not a number"),
        (("nobody",), {"at_most": date.min}, r"key\[1\] is a number, not a date"),
        (((),), {}, r"key\[0\] is text, not a tuple"),
        (("a", 1, 2), {}, "a key has 2 part"),
        (("a", 1), {"below": 2}, "a key has 2 part"),
        (("a",), {"below": float("nan")}, "cannot be a bound"),
        (("a",), {"starts_with": "1"}, "a number, not text"),
        ((), {"starts_with": 1}, "must be text or bytes"),
        ((["a"],), {}, "a list cannot be a key"),
    ],
)
def test_key_or_bound_of_another_kind_is_refused(key, options, text):
    with pytest.raises(TypeError, match=f"index by_value: .*{text}"):
        filled(("a", 1)).by_value(*key, **options)


def test_lookup_of_none_is_refused_because_such_rows_are_left_out():
    with pytest.raises(TypeError, match="None are left out"):
        filled(1, None).by_value(None)


@pytest.mark.essential
@pytest.mark.parametrize(
    ("first", "second", "text"),
    [
        (datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 1, 1), "without a time zone"),
        (("a", 1), ("b", "1"), r"key\[1\] is a number in one row, and text in another"),
        ((Room("a", 1), 1), (("a", "1"), 1), r"key\[0\]\[1\]"),
        (("red",), ("red", "new"), "keep the tags in a table of their own"),
        (1, ["red"], r"failed for values\[1\]: TypeError: a list cannot be a key"),
    ],
)
def test_write_of_another_kind_fails_unless_it_replaces_the_last_such_row(first, second, text):
    machine = filled(first)
    with pytest.raises(TypeError, match=text):
        machine.put(1, second)
    assert machine.values == dict(machine.by_value()) == {0: first}
    machine.put(0, b"other")
    check_fresh(machine)


@pytest.mark.essential
def test_lookup_returns_the_key_objects_of_the_table():
    machine = guarded(Values())
    machine.put(Decimal("1.5"), None)
    machine.put(Decimal("1.50"), 20)
    assert list(map(str, machine.by_value())) == ["1.5"]


@dataclass(frozen=True)
class Cat:
    number: int


@dataclass(frozen=True)
class Dog:
    number: int


class Pets(Machine):
    ages: Table[Any, int] = {Cat(1): 3, Dog(1): 3, frozenset("ab"): 3}
    by_age = Index(ages, int)


def all_pages(index, *key, **options):
    page = index(*key, **options)
    return [
        *page,
        *(all_pages(index, *key, **options | {"cursor": page.next}) if page.next else ()),
    ]


@pytest.mark.parametrize("reverse", [False, True])
def test_pages_have_each_row_whose_table_key_differs_only_in_its_class(reverse):
    assert Counter(all_pages(Pets().by_age, limit=1, reverse=reverse)) == Counter([*Pets.ages])


@pytest.mark.essential
def test_cursor_stays_valid_after_its_row_is_deleted_and_only_for_its_lookup():
    machine = filled(*(("ab"[number % 2], number) for number in range(8)))
    cursor = machine.by_value("a", limit=2).next
    machine.remove(2)
    restored = Values()
    restored.install(io.BytesIO(machine.snapshot()))
    assert list(restored.by_value("a", cursor=cursor)) == [4, 6]
    for other in (machine.in_order(limit=1).next, machine.by_value("b", limit=1).next, "12", "", 5):
        with pytest.raises(ValueError, match="does not belong to this lookup of by_value"):
            machine.by_value("a", cursor=other)


def test_limit_must_not_be_negative():
    assert not filled(1).by_value(limit=0)
    with pytest.raises(ValueError, match="limit must be"):
        filled(1).by_value(limit=-1)


@dataclass
class User:
    team: str
    email: str | None


@dataclass
class Page:
    users: dict[int, User]
    cursor: str | None


class Users(Machine):
    users: Table[int, User] = {1: User("x", "a"), 2: User("x", "b")}
    unsent: Table[int, str] = {1: "a"}
    kept: dict[int, User] = {}
    by_email = Index(users, lambda user: (user.team, user.email), unique=True)
    by_address = Index(unsent, str)

    def set_email(self, number: int, email: str | None) -> None:
        self.users.setdefault(number, User("x", None)).email = email

    def swap(self) -> None:
        self.set_email(1, "b")
        self.set_email(2, "a")

    def assign(self, emails: list[str]) -> None:
        self.users = {number: User("x", email) for number, email in enumerate(emails)}

    def dismiss(self) -> tuple[int, bool]:
        team = self.by_email("x")
        for number in team:
            del self.users[number]
        return len(team), bool(team)

    def page(self) -> list[Page]:
        page = self.by_email(limit=1)
        return [Page(page, page.next)]

    def keep(self) -> None:
        self.kept = self.by_email()

    @query
    def find(self, email: str) -> User | None:
        return self.by_email("x", email).first()

    @outbox("unsent")
    def sent(self, number: int, address: str, result: None) -> None:
        raise Refusal


@pytest.mark.essential
def test_call_that_ends_with_a_duplicate_is_refused_and_undone():
    users = guarded(Users())
    for refused in (lambda: users.set_email(3, "a"), lambda: users.assign(["c", "a", "a"])):
        with pytest.raises(Refusal, match=r"index by_email already has the key \('x', 'a'\)"):
            refused()
    assert users.users == dict(users.by_email()) == Users.users
    users.swap()
    assert list(users.by_email()) == [2, 1]


def test_keys_with_a_part_that_is_none_are_not_duplicates():
    users = guarded(Users())
    users.set_email(3, None)
    users.set_email(4, None)
    assert list(users.by_email("x", None)) == [3, 4]
    check_fresh(users)


@pytest.mark.parametrize("size", [2, 300])
def test_result_counts_only_the_rows_that_remain(size):
    users = Users()
    users.assign([*map(str, range(size))])
    assert len(users.by_email("x")) == size
    assert users.dismiss() == (0, False)


def test_lookup_within_a_result_becomes_a_dict():
    (direct,), (logged,) = Users().page(), with_context(Users().page)()
    assert direct == logged
    assert (type(direct.users), direct.users) == (dict, {1: User("x", "a")})


def test_lookup_in_the_state_is_refused():
    with pytest.raises(TypeError, match="cannot be part of another value"):
        Users().keep()


def test_refused_item_of_an_outbox_leaves_its_index():
    users = guarded(Users())
    indexes = catalog_of(users).tables["unsent"]
    with pytest.raises(Refusal):
        users.sent(1, "a", None)
    assert list(indexes.by_name["by_address"].blocks.items()) == []


def test_unit_test_may_change_a_small_table_directly():
    users = Users()
    assert users.find("a") is users.users[1]
    users.users[1].email = "c"
    assert (users.find("a"), users.find("c")) == (None, users.users[1])


def test_copy_of_a_machine_has_its_own_indexes():
    users = guarded(Users())
    for other in (copy.deepcopy(users), pickle.loads(pickle.dumps(users))):
        other.set_email(1, "c")
        assert other.find("c") is other.users[1]
    assert users.find("c") is None


class Plain(Machine, version=3, atomic_since=2):
    ends: Table[int, Any] = {}

    def put(self, key: int, value: Any) -> Any:
        self.ends[key] = value


class Later(Plain):
    ending = Index(Plain.ends, lambda ends: ends[0], unique=True, since_version=3)

    def put(self, key: int, value: Any) -> Any:
        list(self.ending())
        self.ends[key] = value
        return self.ending()


@pytest.mark.essential
@pytest.mark.parametrize("version", [1, 2])
def test_index_is_exact_and_refuses_nothing_before_its_version(version):
    machine = guarded(Later())
    put = with_context(machine.put, version=version)
    found = [list(put(key, value)) for key, value in enumerate(([5], [5], [], [1], "a"))]
    assert found == [[0], [0, 1], [0, 1], [3, 0, 1], [3, 0, 1, 4]]
    with pytest.raises(TypeError, match="not always a number"):
        machine.ending(at_most=5)


def test_faults_of_older_rows_are_reported_and_block_no_other_call(caplog):
    old, machine = Plain(), guarded(Later())
    old.ends.update({0: [5], 1: [5], 2: [], 3: "a"})
    machine.install(io.BytesIO(old.snapshot()))
    for text in ("leaves out 1 row", "1 row(s) repeat a key", "refuses ranges"):
        assert text in caplog.text
        assert text in index_problems(machine)["ending"]
    assert "failed for ends[2]: IndexError" in caplog.text
    for key, value in ((1, [5, 5]), (2, ()), (4, [7]), (1, [6]), (2, [8]), (3, [9])):
        machine.put(key, value)
    assert list(machine.ending(above=5)) == [1, 4, 2, 3]
    assert index_problems(machine) == {}


def test_row_that_was_changed_behind_the_index_makes_it_start_over():
    @dataclass(frozen=True)
    class Lot:
        ends: int

    class House(Machine):
        lots: Table[int, Lot] = {1: Lot(1), 2: Lot(2)}
        ending = Index(lots, lambda lot: lot.ends)

        def move(self) -> list[int]:
            self.lots[1] = Lot(3)
            return list(self.ending())

    house = guarded(House())
    object.__setattr__(house.lots[1], "ends", 0)
    assert house.move() == list(house.ending()) == [2, 1]


def test_broken_key_names_the_same_row_whatever_the_order_of_a_set():
    class Shared(Machine):
        users: Table[str, User] = dict.fromkeys(map(str, range(100)), User("x", "a"))
        by_email = Index(users, lambda user: user.email.lower())

        def forget(self) -> None:
            self.users["5"].email = None

    with pytest.raises(TypeError, match=r"failed for users\['0'\]"):
        Shared().forget()


class Teams(Machine):
    users: Table[int, User] = {}
    by_team = Index(users, lambda user: user.team)

    def load(self, size: int, lookups: int) -> None:
        self.users = dict.fromkeys(range(size), User("x", None))
        for _ in range(lookups):
            self.by_team("x")

    def rename(self) -> None:
        self.users[0].team = "y"

    def narrow(self) -> None:
        self.users = {1: User("x", None)}
        self.users = self.by_team("x")


def test_lookup_cannot_replace_a_table_that_was_assigned():
    with pytest.raises(TypeError, match=r"assign dict\(result\)"):
        Teams().narrow()


def test_call_that_indexes_the_whole_table_again_is_reported_as_slow(monkeypatch):
    monkeypatch.setattr(advice, "SLOW_COST", 10_000)
    plan_of(Teams).slow_in_tests.clear()
    teams = Teams()
    teams.load(100, lookups=0)
    with pytest.warns(UserWarning, match="rename is slow.*the id of a shared record"):
        teams.rename()
    with pytest.warns(UserWarning, match=r"load is slow.*call clear\(\)"):
        teams.load(100, lookups=10)


def adding(key):
    class Counts(Machine):
        counts: Table[int, int] = {}
        by_count = Index(counts, key)

        def add(self, count: int) -> None:
            self.counts[len(self.counts)] = count

    return Counts


@pytest.mark.slow
def test_check_state_finds_a_key_that_depends_on_more_than_the_row():
    def rules(key):
        kind = adding(key)
        findings = check_state(
            lambda: kind(), lambda rng: ["add", [rng.randrange(9)], {}], changes=9
        )
        return [each.rule for each in findings.errors]

    ticks = itertools.count()
    assert rules(lambda count: count + next(ticks)) == ["indexes"]
    assert rules(abs) == []


def test_index_of_a_plain_dict_or_with_an_unknown_version_is_refused():
    class NoTable(Machine):
        lots: dict[int, int] = {}
        in_order = Index(lots)

    class Early(Machine):
        lots: Table[int, int] = {}
        in_order = Index(lots, until_version=2)

    with pytest.raises(TypeError, match="lots must be annotated as a Table"):
        NoTable()
    with pytest.raises(TypeError, match="declare the class with version=2"):
        Early()
    with pytest.raises(TypeError, match="must get a Table of its class"):
        type("Foreign", (Machine,), {"in_order": Index({})})


@dataclass
class Point:
    x: int
    y: int


class Plane(Machine):
    points: Table[int, Point] = {number: Point(number, number) for number in range(30)}
    by_x = Index(points, lambda point: point.x)
    by_y = Index(points, lambda point: point.y)

    def move_and_return(self) -> list[list[int]]:
        point = self.points[1]
        self.by_y(1)
        self.by_y(1)
        point.x = point.y = 99
        moved = list(self.by_x(99))
        point.y = 1
        return [moved, list(self.by_y(1)), list(self.by_y(99))]

    def visit(self) -> None:
        for x in range(30):
            self.by_x(x).first()


@pytest.mark.essential
def test_lookup_finds_a_row_that_got_its_key_back_after_a_lookup_in_another_index():
    plane = guarded(Plane())
    assert plane.move_and_return() == [[1], [1], []]


def test_lookups_do_not_compute_the_keys_of_other_indexes_again(monkeypatch):
    plane = guarded(Plane())
    computed = []
    monkeypatch.setattr(Plane.by_y, "key", lambda point: computed.append(point) or point.y)
    plane.visit()
    assert 30 <= len(computed) <= 2 * 30


class Posts(Machine):
    tags: Table[int, tuple[str, ...]] = {}
    by_first_tag = Index(tags, lambda tags: next(iter(tags)))

    def add(self, rows: dict[int, tuple[str, ...]]) -> None:
        self.tags.update(rows)


@pytest.mark.essential
def test_stop_iteration_from_a_key_function_concerns_only_its_row():
    rows = {number: () if number == 5 else ("news",) for number in range(40)}
    with pytest.raises(TypeError, match=r"failed for tags\[5\]: StopIteration"):
        guarded(Posts()).add(rows)
    posts = Posts()
    posts.tags = rows
    assert list(posts.by_first_tag("news")) == [number for number in rows if number != 5]


def test_index_starts_over_although_the_call_that_found_it_wrong_has_failed():
    @dataclass(frozen=True)
    class Lot:
        ends: int

    class House(Machine):
        lots: Table[int, Lot] = {1: Lot(1), 2: Lot(2)}
        ending = Index(lots, lambda lot: lot.ends)

        def move(self) -> None:
            self.lots[1] = Lot(3)
            raise Refusal(str(list(self.ending())))

    house = guarded(House())
    object.__setattr__(house.lots[1], "ends", 0)
    with pytest.raises(Refusal, match=r"\[2, 1\]"):
        house.move()
    assert list(house.ending()) == [1, 2]


def test_lookup_finds_a_changed_row_while_another_has_a_broken_key():
    class Members(Machine):
        users: Table[int, User] = {1: User("x", "a"), 2: User("x", "b")}
        by_email = Index(users, lambda user: user.email.lower())

        def hand_over(self) -> list[int]:
            first, second = self.users.values()
            self.by_email()
            first.email, second.email = None, "a"
            found = list(self.by_email("a"))
            first.email = "b"
            return found

    assert guarded(Members()).hand_over() == [2]


def test_lookup_in_another_thread_is_refused_during_a_direct_call():
    class Threaded(Values):
        def count(self) -> int:
            with ThreadPoolExecutor(1) as pool:
                return len(pool.submit(self.by_value).result())

    with pytest.raises(RuntimeError, match="another thread than the one that changes it"):
        Threaded().count()


def test_record_whose_field_is_of_another_kind_is_refused_as_a_bound():
    @dataclass(frozen=True)
    class Seat:
        number: Any

    with pytest.raises(TypeError, match=r"index by_value: .*a number, not text"):
        filled(Seat(1)).by_value(above=Seat("1"))


def test_span_keeps_its_entries_while_the_blocks_change():
    blocks = Blocks([([b"a", b"c"], [1, 3])])
    span = blocks.span(b"a", b"z")
    blocks.add(b"b", 2)
    assert [blocks.remove(each) for each in (b"a", b"b", b"c", b"c")] == [True, True, True, False]
    assert (list(span), list(span.entries())) == ([1, 3], [b"a", b"c"])


@pytest.mark.essential
def test_copy_of_blocks_and_its_original_change_independently():
    blocks = Blocks([([b"a", b"c"], [1, 3])])
    first, second = blocks.copy(), blocks.copy()
    blocks.add(b"b", 2)
    first.remove(b"a")
    found = [[key for _, key in each.items()] for each in (blocks, first, second)]
    assert found == [[1, 2, 3], [3], [1, 3]]


def test_lookup_forgets_a_replacement_that_a_failed_inner_call_had_looked_up():
    class Retrying(Machine):
        values: Table[int, str] = {0: "a"}
        by_value = Index(values, str)

        def attempt(self) -> None:
            self.values[0] = "b"
            raise Refusal(str(list(self.by_value("b"))))

        def recover(self) -> list[list[int]]:
            with pytest.raises(Refusal, match=r"\[0\]"):
                self.attempt()
            return [list(self.by_value(each)) for each in "ab"]

    assert guarded(Retrying()).recover() == [[0], []]

"""Queries and the application's own instance read the state, and cannot change it."""

from itertools import count

import msgspec
import pytest

from clusterconsensus import InvalidChangeError
from clusterconsensus.machine.cells.sessions import cache, queries
from clusterconsensus.machine.methods.queries import bind_query
from tests.machine.cells.kit import Members, class_of

DECLARATIONS = """
@dataclass
class Public:
    name: str

@dataclass
class User(Public):
    tags: list[str] = field(default_factory=list)
"""
App = class_of(
    """
    users: Table[int, User] = {1: User("ada"), 2: User("bob")}
    visits: Table[str, int] = defaultdict(int)
    groups: dict[str, list[int]] = defaultdict(list)
    numbers: list[int] = [3, 1, 2]
    total: int = 0
    by_name = Index(users, lambda user: user.name)

    def add(self) -> None:
        self.total += 1

    @query
    def find(self, name: str) -> dict[int, Public]:
        return self.by_name(name)

    @query
    def everyone(self) -> dict[int, Public]:
        return self.users
    """,
    DECLARATIONS,
)


@pytest.fixture
def members():
    made = Members(App)
    made.run("pass")
    return made


def test_engine_shows_the_initial_values_before_its_first_call():
    engine = Members(App).master
    assert engine.read(lambda app: (app.numbers, list(app.by_name("bob")))) == ([3, 1, 2], [2])
    assert engine.state.users[1].name == "ada"


def test_returned_table_becomes_a_dict_of_copies(members):
    found = members.follower.read(lambda app: [app.users, app.users.values(), app.by_name("ada")])
    assert [type(each) for each in found] == [dict, type({}.values()), dict]
    found[0][1].tags.append("changed")
    assert members.follower.read(lambda app: app.users[1].tags) == []


@pytest.mark.parametrize(
    ("question", "keys"), [(["find", ["bob"], {}], [2]), (["everyone", [], {}], [1, 2])]
)
def test_client_gets_only_the_annotated_fields_of_a_table_or_lookup(members, question, keys):
    engine = members.follower
    answer = msgspec.msgpack.decode(engine.read_encoded(bind_query(engine.state, question)))
    assert answer == {key: {"name": engine.state.users[key].name} for key in keys}


CHANGES = {
    "assignment": lambda app: setattr(app, "total", 1),
    "method": lambda app: app.add(),
    "row": lambda app: app.users[1].tags.append("a"),
    "lookup": lambda app: setattr(app.by_name("ada").first(), "name", "eve"),
    "scan": lambda app: [each.tags.append("a") for each in app.users.values()],
    "table": lambda app: app.users.pop(1),
    "missing row": lambda app: app.visits["new"],
    "missing key": lambda app: app.groups["new"],
    "sort": lambda app: app.numbers.sort(),
    "unstorable": lambda app: app.users[1].tags.append(object()),
    "failure": lambda app: (app.numbers.reverse(), 1 / 0),
}


@pytest.mark.essential
@pytest.mark.parametrize("change", CHANGES)
def test_query_that_changes_the_state_raises_and_misleads_no_later_one(members, change):
    engine = members.follower
    before = engine.read(lambda app: repr(vars(app))), engine.digest
    for _ in range(2):
        with pytest.raises(InvalidChangeError, match="outside call"):
            engine.read(CHANGES[change])
    assert (engine.read(lambda app: repr(vars(app))), engine.digest) == before


@pytest.mark.essential
def test_unchecked_change_of_a_large_value_reaches_no_call_and_blames_no_other_query(members):
    members.run("self.numbers = list(range(1000, 0, -1))")
    engine = members.master
    engine._queries._clock = iter([0, 1, 1]).__next__  # the first check takes a second

    def first(app):
        if sorts:
            app.numbers.sort()
        return app.numbers[0]

    sorts = False
    assert engine.read(first) == 1000
    sorts = True
    assert engine.read(first) == 1
    assert members.run("result = self.numbers[0]") == 1000
    engine._queries._clock = lambda: 0
    assert engine.read(lambda app: app.numbers[0]) == 1000


def test_checks_of_a_large_query_take_a_hundredth_of_the_time(members, monkeypatch):
    members.run("self.users.update({n: User(str(n)) for n in range(3, 1500)})")
    engine = members.follower
    checked = []
    now = 0

    def check(self, used):
        nonlocal now
        now += 1
        checked.append(set(used.get("users", ())))
        return True

    monkeypatch.setattr(cache.Cache, "is_intact", check)
    engine._queries._clock = lambda: now
    for now in range(0, 500, 25):  # noqa: B007 (the clock reads it)
        engine.read(lambda app: sum(1 for _ in app.users.values()))
    assert len(checked) == 1 + 2 + 2
    assert max(map(len, checked)) <= queries.SAMPLE_ROWS


@pytest.mark.essential
@pytest.mark.parametrize("key", [3, 4, 150, 299])
def test_unchecked_change_of_a_row_is_found_by_the_checks_of_other_queries(members, key):
    members.run("self.users.update({n: User(str(n)) for n in range(3, 300)})")
    engine = members.follower
    engine._queries._clock = count().__next__

    def scan(app):
        if spoils:
            app.users[key].name = "spoiled"
        return [each.name for each in app.users.values()]

    spoils = False
    names = engine.read(scan)
    spoils = True
    assert "spoiled" in engine.read(scan)
    spoils = False
    engine._queries._clock = lambda: 1000
    for _ in range(40):
        engine.read(lambda app: [app.users[each].name for each in range(200, 240)])
    assert engine._queries._cache.section("users")[key].name == names[key - 1]


def test_cache_keeps_a_scan_but_only_some_single_rows_and_nothing_unused(members, monkeypatch):
    monkeypatch.setattr(cache, "MAX_OTHER_ROWS", 10)
    members.run("self.users.update({n: User(str(n)) for n in range(3, 201)})")
    engine = members.follower

    def cached_count():
        return len(engine._queries._cache.section("users"))

    for key in range(1, 51):
        engine.read(lambda app, key=key: app.users[key].name)
    assert cached_count() == 10
    engine.read(lambda app: max(each.name for each in app.users.values()))
    assert cached_count() == 200
    engine.sweep()
    engine.sweep()
    assert cached_count() == 0


def test_write_to_a_shared_record_keeps_the_cached_rows_that_hold_it(members):
    members.run("self.users[1].tags = self.users[2].tags")
    engine = members.follower
    seen = engine.read(lambda app: [id(each) for each in app.users.values()])
    members.run("self.users[1].tags.append('new')")
    assert engine.read(lambda app: [id(each) for each in app.users.values()]) == seen
    assert engine.read(lambda app: app.users[2].tags) == ["new"]


def test_table_that_a_query_has_kept_raises(members):
    kept = []
    members.follower.read(lambda app: kept.extend([app.users, app]))
    for use in (lambda: kept[0][1], lambda: list(kept[0]), lambda: kept[1].total):
        with pytest.raises(TypeError, match="kept beyond the end"):
            use()


@pytest.mark.essential
def test_own_instance_shows_the_state_and_cannot_change_it(members):
    state = members.follower.state
    users = state.users
    members.run("self.users[3] = User('eve'); self.total = 5")
    assert (state.total, list(users), list(state.find("eve"))) == (5, [1, 2, 3], [3])
    state.numbers.append(4)
    users[1].tags.append("a")
    for change in (state.add, users.clear, lambda: setattr(state, "total", 6)):
        with pytest.raises(InvalidChangeError, match="outside call"):
            change()
    assert (state.numbers, state.users[1].tags, state.total) == ([3, 1, 2], [], 5)
    assert members.follower.read(lambda app: app.numbers) == [3, 1, 2]

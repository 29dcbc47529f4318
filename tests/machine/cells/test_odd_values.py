"""Unusual keys, values and errors behave as in plain Python, or fail before anything is lost."""

import tracemalloc

import pytest

from clusterconsensus.errors import StateFailedError
from tests.machine.cells.kit import Members, check_invariants, class_of

App = class_of(
    """
    value: Any = None
    rows: Table[Any, Any] = {}
    ranks: Table[Any, int] = {}
    declared: tuple[Color, Loose, Node, Model, Bag] | None = None
    by_rank = Index(ranks, lambda rank: sys.exit() if rank < 0 else rank)

    def quit(self) -> None:
        self.value = "half"
        raise GeneratorExit

    def churn(self, count: int) -> None:
        for key in range(count):
            self.rows[key] = key
        for key in list(self.rows):
            del self.rows[key]
        self.rows["late"] = 0
        del self.rows["late"]
        raise Refusal("no")
    """,
    """
    import array, contextlib, io, sys, zoneinfo

    class Color(StrEnum):
        RED = "red"

    @dataclass(frozen=True)
    class Loose:
        number: int
        def __eq__(self, other): return self.number == other.number
        def __hash__(self): return self.number

    @dataclass(eq=False)
    class Node:
        friends: set[Node]
        name: Any
        def __hash__(self): return hash(self.name)

    class Model(BaseModel):
        number: int = 0

    @dataclass
    class Bag(dict):
        number: int = 0

    UTC_FILE = b"TZif" + bytes(32) + bytes([0, 0, 0, 1, 0, 0, 0, 4]) + bytes(6) + b"UTC" + bytes(1)
    """,
)


@pytest.fixture
def members():
    made = Members(App)
    yield made
    for engine in made.all:
        check_invariants(engine)


@pytest.mark.essential
def test_a_member_of_an_enum_writes_the_row_of_its_equal_key(members):
    members.run("self.rows['red'] = 1")
    members.run("self.rows[Color.RED] = 2")
    assert members.shown("rows") == "{'red': 2}"
    members.run("del self.rows[Color.RED]")
    assert members.shown("rows") == "{}"


def test_an_indexed_key_may_compare_only_with_its_own_class(members):
    members.run("self.ranks[Loose(1)] = 1")
    assert members.run("self.ranks[Loose(1)] = 2; result = len(self.by_rank(2))") == 1


def test_a_set_of_a_long_list_with_repeated_items_stays_readable(members):
    members.run("self.value = [number // 2 for number in range(200)]")
    members.run("self.value = set(self.value)")
    assert members.run("result = sorted(self.value)") == list(range(100))


@pytest.mark.parametrize("name", ["n", "frozenset({(1, n)})"])
@pytest.mark.parametrize("kept", ["a,", "a, b"])
def test_the_sets_of_a_cycle_find_their_members(members, name, kept):
    members.run(f"""
        a, b = [Node(set(), {name}) for n in (1, 2)]
        a.friends.add(b)
        b.friends.add(a)
        self.value = {kept}
    """)
    assert members.run("""
        a = self.value[0]
        (b,) = a.friends
        result = a in b.friends and b in a.friends
    """)


@pytest.mark.parametrize(
    "value",
    [
        "Model.model_validate({'other': 1}, extra='allow')",
        "Bag()",
        "memoryview(array.array('i', [1]))",
        "zoneinfo.ZoneInfo.from_file(io.BytesIO(UTC_FILE))",
    ],
)
def test_a_value_that_would_not_read_back_fails_its_call(members, value):
    with pytest.raises(TypeError, match=r"App\.value cannot be stored"):
        members.run(f"self.value = {value}")


@pytest.mark.parametrize("code", ["self.value = 1; sys.exit()", "self.ranks[1] = -1"])
def test_an_exit_in_the_first_call_keeps_the_members_equal(members, code):
    with pytest.raises(StateFailedError, match="SystemExit"):
        members.run(code)
    assert members.shown("value") + members.shown("ranks") == "None{}"


def test_an_inner_call_is_undone_whatever_it_raises(members):
    members.run("with contextlib.suppress(GeneratorExit): self.quit()")
    assert members.shown("value") == "None"


def test_a_savepoint_copies_the_added_keys_of_a_table_once(members):
    members.run("self.rows['stored'] = 0")
    tracemalloc.start()
    try:
        members.run("""
            self.rows.update(b=1, a=2)
            with contextlib.suppress(Refusal):
                self.churn(500)
        """)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2_000_000
    assert members.shown("rows") == "{'stored': 0, 'b': 1, 'a': 2}"


def test_the_error_of_a_query_holds_no_cached_row(members):
    def fail(state):
        raise ValueError(state.rows[1])

    def count(state):
        return len(state.rows[1])

    members.run("self.rows[1] = list(range(200))")
    members.master.read(count)
    with pytest.raises(ValueError, match="199") as caught:
        members.master.read(fail)
    caught.value.args[0].clear()
    assert members.master.read(count) == 200


CACHED = "    @cached_property\n    def notes(self): return []\n"
FROZEN = {
    "dataclass": "@dataclass(frozen=True)\nclass Item:\n    text: str\n",
    "attrs": "@attrs.frozen\nclass Item:\n    text: str\n",
    "Struct": "class Item(Struct, frozen=True, dict=True):\n    text: str\n",
    "model": "class Item(BaseModel, frozen=True):\n    text: str\n",
    "tuple": "class Base(NamedTuple):\n    text: str\nclass Item(Base):\n    pass\n",
    "subclass": "@dataclass(frozen=True)\nclass Base:\n    text: str\nclass Item(Base):\n    ...\n",
}
IN_CONSTANTS = [
    "[Item(text='x' * 1020)]",
    "[Item(text=str(n)) for n in range(100)]",
    "tuple(Item(text=str(n) * 1020) for n in range(70))",
]


def members_with_items(declarations, items):
    imports = "from functools import cached_property\n"
    made = Members(class_of("items: Any = ()\nitem: Item | None = None", imports + declarations))
    made.run(f"self.items = {items}")
    return made


@pytest.mark.essential
@pytest.mark.parametrize("items", IN_CONSTANTS)
@pytest.mark.parametrize("kind", FROZEN)
def test_a_cached_property_in_a_constant_does_not_reach_a_later_call(kind, items):
    members = members_with_items(FROZEN[kind] + CACHED, items)
    with pytest.raises(ZeroDivisionError):
        members.run("self.items[0].notes.append(1); 1 / 0")
    for _ in range(2):
        assert members.run("self.items[0].notes.append(2); result = self.items[0].notes") == [2]
        assert members.last.writes == b""


@pytest.mark.parametrize("items", IN_CONSTANTS)
@pytest.mark.parametrize("kind", ["model", "subclass"])
def test_an_attribute_that_a_frozen_record_allows_is_stored_also_in_a_constant(kind, items):
    members = members_with_items(FROZEN[kind], items)
    with pytest.raises(ZeroDivisionError):
        members.run("self.items[0]._mark = 1; 1 / 0")
    assert not members.run("result = hasattr(self.items[0], '_mark')")
    for mark in (2, 3):
        members.run(f"self.items[0]._mark = {mark}")
        assert members.follower.state.items[0]._mark == mark
    check_invariants(members.master)


@pytest.mark.parametrize("items", IN_CONSTANTS)
def test_an_attribute_of_a_named_tuple_in_a_constant_fails_its_call(items):
    members = members_with_items(FROZEN["tuple"], items)
    with pytest.raises(TypeError, match="nothing but its fields"):
        members.run("self.items[0].mark = 1")
    assert not members.run("result = hasattr(self.items[0], 'mark')")


@pytest.mark.essential
@pytest.mark.parametrize("name", ["value", "rows"])
@pytest.mark.parametrize("cls", ["Counter", "OrderedDict"])
def test_an_attribute_of_a_container_fails_its_call(members, cls, name):
    with pytest.raises(TypeError, match=rf"App\.{name} cannot be stored: .* attribute 'unit'"):
        members.run(f"made = {cls}(a=1); made.unit = 'kg'; self.{name} = made")

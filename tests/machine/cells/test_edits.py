"""An edit of a class keeps each stored value, or the start is refused with the remedy."""

# ruff: noqa: E501 (the table has one edit on each line)

import pytest

from clusterconsensus import Refusal
from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.cells.values.forms import UnreadableError
from tests.machine.cells.kit import Members, check_invariants, class_of, copy_of

ROW = "@dataclass\nclass Row:\n    a: int\n    b: str = 'x'\n"
SHORT = "@dataclass\nclass Row:\n    a: int\n"
MODEL = "class Row(BaseModel):\n    a: int\n    b: str = 'x'\n"
STRUCT = "class Row(Struct):\n    a: int\n    b: str = 'x'\n"
FROZEN = ROW.replace("dataclass", "dataclass(frozen=True)")
ENUM = "class Row(Enum):\n    A = auto()\n    B = auto()\n"
TUPLE = "class Row(NamedTuple):\n    a: int\n    b: int\n"
TYPED = "class Row(TypedDict):\n    a: int\n    b: NotRequired[int]\n"
UNION = "class A(Struct, tag='a'):\n    x: int\nclass B(Struct, tag='b'):\n    x: int\n"
PAGE = "@dataclass\nclass Page[T]:\n    items: list[T]\n"
FLAG = "from enum import IntFlag\nclass Row(IntFlag):\n    A = 1\n    B = 2\n    ALL = 3\n"
ENUMS = ENUM + "class Other(Enum):\n    X = 1\n    Y = 2\n"
ADDED = "    c: int = 7\n"


def edit(old, new, value, expected, was="Row", now=None, retired=()):
    """``expected`` is the new class's ``repr`` of the value, or "!" and a part of its refusal."""
    return old, new, value, expected, was, now or was, list(retired)


def retype(was, now, value, expected, declarations=""):
    return edit(declarations, declarations, value, expected, was, now)


EDITS = {
    "add a field": edit(ROW, ROW + ADDED, "Row(1)", "Row(a=1, b='x', c=7)"),
    "add a list": edit(SHORT, SHORT + "    c: list[int] = field(default_factory=list)", "Row(1)", "Row(a=1, c=[])"),
    "add an id": edit(ROW, ROW + "    c: UUID = field(default_factory=uuid4)", "Row(1)", "!constant default"),
    "add a required field": edit(SHORT, SHORT + "    c: int", "Row(1)", "!lacks the field 'c'"),
    "change a default": edit(ROW, ROW.replace("'x'", "'y'"), "Row(1)", "Row(a=1, b='x')"),
    "change an inherited default": edit(
        SHORT + "    c: int = field(init=False, default=0)",
        SHORT + "    c: int = field(init=False, default=1)", "Row(1)", "Row(a=1, c=0)",
    ),
    "remove a default": edit(ROW, SHORT, "Row(1)", "Row(a=1)"),
    "remove data": edit(ROW, SHORT, "Row(1, 'y')", '!retired=["Row.b"]'),
    "retire data": edit(ROW, SHORT, "Row(1, 'y')", "Row(a=1)", retired=["Row.b"]),
    "rename a field": edit(ROW, ROW.replace("b:", "c:"), "Row(1, 'y')", "!would be lost"),
    "keep a key": edit(STRUCT, STRUCT.replace("b: str = 'x'", "c: str = msgspec.field(name='b')"), "Row(1, 'y')", "Row(a=1, c='y')"),
    "reorder fields": edit(SHORT + "    b: int", "@dataclass\nclass Row:\n    b: int\n    a: int", "Row(1, 2)", "Row(b=2, a=1)"),
    "rename a class": edit(ROW, ROW.replace("Row", "New") + ADDED, "Row(1)", "New(a=1, b='x', c=7)", now="New"),
    "split a class": edit(ROW, ROW + ROW.replace("Row", "New"), "(Row(1), Row(2))", "!move the data", "tuple[Row, Row]", "tuple[Row, New]"),
    "become a model": edit(ROW, MODEL, "Row(1)", "Row(a=1, b='x')"),
    "become a Struct": edit(MODEL, STRUCT, "Row(a=1)", "Row(a=1, b='x')"),
    "become frozen": edit(ROW, FROZEN, "[Row(1)] * 2", "[Row(a=1, b='x'), Row(a=1, b='x')]", "list[Row]"),
    "add a validator": edit(MODEL, MODEL.replace("int", "int = pydantic.Field(gt=5)"), "Row(a=1)", "Row(a=1, b='x')"),
    "forbid extras": edit(MODEL.replace("Model", "Model, extra='allow'"), MODEL, "Row(a=1, c=2)", "!no field 'c'"),
    "declare an extra": edit(MODEL.replace("Model", "Model, extra='allow'"), MODEL + ADDED, "Row(a=1, c=2)", "Row(a=1, b='x', c=2)"),
    "merge members": edit(FROZEN, SHORT.replace("dataclass", "dataclass(frozen=True)"), "{Row(1), Row(1, 'y')}", "!have become equal", "set[Row]", retired=["Row.b"]),
    "add a member": edit(ENUM, ENUM + "    C = auto()", "Row.B", "<Row.B: 2>"),
    "rename a member": edit(ENUM, ENUM.replace("B", "C"), "Row.B", "<Row.C: 2>"),
    "move members": edit(ENUM, ENUM.replace("    A", "    C = auto()\n    A"), "Row.B", "!Row.A would be read as C"),
    "remove an unused member": edit(ENUM, ENUM.replace("    B = auto()\n", ""), "Row.A", "<Row.A: 1>"),
    "remove a used member": edit(ENUM, ENUM.replace("B = auto()", "_missing_ = classmethod(lambda cls, _: cls.A)"), "Row.B", "!no member"),
    "add a flag": edit(FLAG, FLAG.replace("ALL = 3", "C = 4\n    ALL = 7"), "Row.B", "<Row.B: 2>"),
    "move a flag": edit(FLAG, FLAG.replace("B = 2", "B = 4"), "Row.B", "!would lose Row.B"),
    "swap enums": retype("tuple[Row, Other]", "tuple[Other, Row]", "(Row.A, Other.X)", "!would be read as a", ENUMS),
    "swap tags": edit(UNION, UNION.replace("A(", "C(").replace("B(", "A(").replace("C(", "B("), "A(1)", "!would be read as a", "A | B"),
    "reuse a name": edit(ROW, ROW.replace("Row", "Old") + ROW, "Row(1)", "Old(a=1, b='x')", now="Old"),
    "thaw a member": edit(FROZEN, ROW, "{Row(1)}", "!unhashable", "set[Row]"),
    "narrow a URL": retype("pydantic.AnyUrl", "pydantic.HttpUrl", "pydantic.AnyUrl('ftp://a')", "!URL scheme"),
    "extend a tuple": edit(TUPLE, TUPLE + ADDED, "Row(1, 2)", "Row(a=1, b=2, c=7)"),
    "rename in a tuple": edit(TUPLE, TUPLE.replace("b:", "c:"), "Row(1, 2)", "Row(a=1, c=2)"),
    "reorder a tuple": edit(TUPLE, "class Row(NamedTuple):\n    b: int\n    a: int", "Row(1, 2)", "!other positions"),
    "add an optional key": edit(TYPED, TYPED + "    c: NotRequired[int]", "{'a': 1}", "{'a': 1}"),
    "add a required key": edit(TYPED, TYPED + "    c: int", "{'a': 1}", "!does not fit"),
    "remove a key": edit(TYPED, TYPED.replace("b:", "c:"), "{'a': 1, 'b': 2}", '!retired=["Row.b"]'),
    "rename a union": edit(UNION, UNION.replace("A(", "D(").replace("B(", "C("), "[A(1), B(2)]", "[D(x=1), C(x=2)]", "list[A | B]", "list[C | D]"),
    "replace in a union": edit(UNION, UNION.replace("B(", "C(").replace("'b'", "'c'"), "B(2)", "!stored B", "A | B", "A | C"),
    "allow None": retype("Row", "Row | None", "Row(1)", "Row(a=1, b='x')", ROW),
    "forbid an unused None": retype("int | None", "int", "1", "1"),
    "forbid a used None": retype("list[int | None]", "list[int]", "[None]", "!does not fit"),
    "int to float": retype("int", "float", "3", "3"),
    "float to int": retype("float", "int", "2.5", "!does not fit"),
    "text to an enum": retype("str", "Row", "'A'", "!does not fit", ENUM),
    "narrow a Literal": retype("Literal['a', 'b']", "Literal['a']", "'b'", "!does not fit"),
    "list to set": retype("list[int]", "set[int]", "[1]", "!does not fit"),
    "dict to a record": retype("dict[str, int]", "Row", "{'a': 1}", "!does not fit", ROW),
    "Any to a type": retype("Any", "list[str]", "[1]", "!does not fit"),
    "type argument": retype("Page[int]", "Page[str]", "Page([1])", "!in Page.items does not fit", PAGE),
    "retype a field": edit(SHORT, SHORT.replace("int", "str"), "Row(1)", "!in Row.a does not fit"),
}  # fmt: skip


@pytest.mark.parametrize("container", ["Table", "dict"])
@pytest.mark.parametrize("name", EDITS)
def test_edit_keeps_the_value_or_is_refused(name, container):
    old, new, value, expected, was, now, retired = EDITS[name]
    members = Members(class_of(f"rows: {container}[int, {was}] = {{}}", old), 1)
    members.run(f"self.rows[1] = {value}")
    edited = class_of(f"rows: {container}[int, {now}] = {{}}", new, f"retired={retired}")
    if expected.startswith("!"):
        with pytest.raises(ReplayError) as raised:
            members.start(edited)
        assert expected[1:] in str(raised.value)
        return
    assert members.start(edited).read(lambda app: repr(app.rows[1])) == expected
    members.master = members.all[-1]
    members.run("pass")
    assert members.run("result = repr(self.rows[1])") == expected
    assert members.last.writes == b""
    members.run("self.rows[2] = self.rows.pop(1)")
    assert copy_of(members.master).read(lambda app: repr(app.rows[2])) == expected


def version(declarations, options="", attributes="rows: Table[int, Row] = {}"):
    return class_of(attributes, declarations, options)


@pytest.mark.essential
def test_older_row_keeps_the_default_that_was_logged_first():
    members = Members(version(SHORT), 1)
    members.run("self.rows[1] = Row(1)")
    later = members.start(
        version(
            SHORT + "    c: int = 8",
            attributes="rows: Table[int, Row] = {}\nby_c = Index(rows, lambda row: row.c)",
        )
    )
    assert list(later.state.by_c(8)) == [1]
    members.deploy(version(SHORT + ADDED))
    members.run("pass")
    members.master = later
    assert members.run("result = self.rows[1].c, list(self.by_c(7))") == [7, [1]]


@pytest.mark.essential
def test_old_master_refuses_only_the_calls_that_would_lose_a_new_value():
    members = Members(version(SHORT), 1)
    old = members.master
    members.run("pass")
    members.deploy(version(SHORT + ADDED))
    members.run("self.rows.update({1: Row(1), 2: Row(2, c=8)})")
    assert (old.gap, members.master.gap) == ("Row.c", "")
    assert repr(old.state.rows[2]) == "Row(a=2)"
    members.master = members.start(type(old.state))  # it may return, as after a crash
    members.run("self.rows[1] = replace(self.rows[1], a=5)")
    with pytest.raises(UnreadableError, match=r"App\.rows: Row has no field 'c'"):
        members.run("try: self.rows[2]\nexcept TypeError: self.rows[1].a = 6")
    assert repr(members.all[1].state.rows) == "{1: Row(a=5, c=7), 2: Row(a=2, c=8)}"


def test_field_whose_rows_hold_its_latest_default_can_be_removed_and_restored():
    members = Members(version(ROW), 1)
    members.run("self.rows[1] = Row(1)")
    earlier = members.deploy(version(ROW.replace("'x'", "'y'"), "version=2"))
    members.run("pass")
    with pytest.raises(ReplayError, match="would be lost"):
        members.start(version(SHORT, "version=3"))
    members.run("self.rows[1].b = 'y'")
    members.deploy(version(SHORT, "version=3"))
    members.run("self.rows[1].a = 2")
    assert repr(earlier.state.rows[1]) == "Row(a=2, b='y')"


def test_field_that_is_added_again_is_not_dropped_by_the_class_that_retired_it():
    members = Members(version(ROW), 1)
    members.run("self.rows[1] = Row(1, 'old')")
    retiring = members.deploy(version(SHORT, "version=2, retired=['Row.b']"))
    members.erase()
    members.deploy(version(ROW, "version=3"))
    members.run("self.rows[2] = Row(2, 'new')")
    assert retiring.gap == "Row.b"
    members.master = retiring
    members.run("self.rows[1].a = 3")
    with pytest.raises(UnreadableError, match="no field 'b'"):
        members.run("self.rows[2].a = 3")
    assert repr(members.all[-1].state.rows) == "{1: Row(a=3, b='x'), 2: Row(a=2, b='new')}"


def test_enum_of_a_restored_attribute_must_have_its_previous_values():
    members = Members(version(ENUM), 1)
    members.run("self.rows[1] = Row.A")
    members.deploy(class_of(""))
    members.run("pass")
    with pytest.raises(ReplayError, match="other values"):
        members.start(version("class Row(Enum):\n    B = 1\n    A = 2"))


def test_class_that_cannot_use_the_stored_keys_does_not_start():
    members = Members(version(FROZEN, attributes="rows: Table[Row, int] = {}"), 1)
    members.run("self.rows[Row(1)] = 1")
    with pytest.raises(ReplayError, match="can change"):
        members.start(version(ROW, attributes="rows: Table[Row, int] = {}"))


@pytest.mark.parametrize(
    ("declared", "value"), [("bool = True", "False"), ("list[int] = [1]", "[]")]
)
def test_renamed_attribute_does_not_return_to_its_initial_value(declared, value):
    members = Members(class_of(f"old: {declared}"), 1)
    members.run(f"self.old = {value}")
    with pytest.raises(ReplayError, match="seems to have been renamed"):
        members.start(class_of(f"new: {declared}"))


def test_old_member_applies_keys_and_rows_that_it_cannot_read():
    attributes = "rows: Table[Row, Row] = {}\nin_order = Index(rows, lambda row: row)"
    members = Members(version(ENUM, attributes=attributes), 1)
    old = members.master
    members.run("self.rows[Row.A] = Row.A")
    members.deploy(version(ENUM + "    C = 3", attributes=attributes))
    for code in ("self.rows[Row.B] = Row.C", "del self.rows[Row.B]; self.rows[Row.C] = Row.B"):
        members.run(code)
        members.all[0] = old = copy_of(old)
        assert old.read(lambda app: len(app.rows)) == 2
        for query in (lambda app: dict(app.rows), lambda app: app.in_order()):
            with pytest.raises(UnreadableError, match="no member for the stored 3"):
                old.read(query)
    members.run("del self.rows[Row.C]")
    assert old.read(lambda app: len(app.in_order())) == 1


def test_rows_get_their_own_copies_of_a_constant_that_is_no_longer_frozen():
    members = Members(version(FROZEN), 1)
    members.run("self.rows[1] = self.rows[2] = Row(1, 'x' * 1020)")
    members.deploy(version(ROW))
    with pytest.raises(ZeroDivisionError):
        members.run("self.rows[1].a = 2; 1 / 0")
    members.run("self.rows[2].a += 5")
    assert members.run("result = [each.a for each in self.rows.values()]") == [1, 6]


def test_edits_of_logic_and_indexes_write_nothing_and_older_duplicates_stay():
    members = Members(version(ROW), 1)
    members.run("self.rows.update({1: Row(1), 2: Row(1)})")
    attributes = "rows: Table[int, Row] = {}\nby_a = Index(rows, lambda row: row.a, unique=True)"
    members.deploy(version(ROW, attributes=attributes))
    assert members.run("result = list(self.by_a(1))") == [1, 2]
    assert members.last.writes == b""
    members.run("self.rows[1].b = 'y'; self.rows = dict(self.rows)")
    with pytest.raises(Refusal):
        members.run("self.rows[3] = Row(1)")


def test_index_refuses_calls_only_within_its_versions():
    index = "Index(rows, lambda row: row.a, unique=True, since_version=2, until_version=3)"
    members = Members(version(ROW, "version=3", f"rows: Table[int, Row] = {{}}\nby_a = {index}"))
    members.version = 1
    members.run("self.rows.update({1: Row(1), 2: Row(1)})")
    members.version = 2
    with pytest.raises(Refusal):
        members.run("self.rows[3] = Row(1)")
    members.version = 3
    members.run("self.rows[3] = Row(1)")


def test_dict_becomes_a_table_when_its_version_is_in_force():
    members = Members(version(ROW, attributes="rows: dict[int, Row] = {}"), 1)
    members.run("self.rows.update({2: Row(2), 1: Row(1)})")
    members.deploy(version(ROW, "version=2, converted={'rows': 2}"))
    for members.version, is_dict in ((1, True), (2, False)):
        assert members.run("self.rows[1].a += 1; result = isinstance(self.rows, dict)") is is_dict
        assert members.master.replica.has_rows("rows") is not is_dict
    assert members.shown("rows") == "{2: Row(a=2, b='x'), 1: Row(a=3, b='x')}"


def test_dict_that_another_attribute_holds_cannot_become_a_table():
    members = Members(version(ROW, attributes="rows: dict[int, Row] = {}\nsame: Any = None"), 1)
    members.run("self.same = self.rows")
    with pytest.raises(ReplayError, match="cannot share its dict"):
        members.start(version(ROW, "version=2", "rows: Table[int, Row] = {}\nsame: Any = None"))


def test_new_attribute_gets_the_initial_value_of_the_first_master_that_has_it():
    members = Members(class_of("total: int = 0"), 1)
    members.run("pass")
    later = members.start(class_of("total: int = 5\nlimit: int = 2"))
    members.deploy(class_of("total: int = 0\nlimit: int = 1"))
    members.run("pass")
    assert vars(later.state) == {"total": 0, "limit": 1}


@pytest.mark.parametrize(
    ("code", "new", "is_refused"),
    [
        ("self.old = [1]", "new: list[int] = []", True),
        ("self.old = [1]", "new: list[str] = []", False),
        ("self.old = []", "new: list[int] = []", False),
        ("pass", "new: list[int] = []", False),
    ],
)
def test_attribute_that_seems_renamed_is_refused_if_it_has_data(code, new, is_refused):
    members = Members(class_of("old: list[int] = [5]"), 1)
    members.run(code)
    if is_refused:
        with pytest.raises(ReplayError, match=r"App\.old seems to have been renamed to 'new'"):
            members.start(class_of(new))
    members.deploy(class_of(new, options="retired=['old']" * is_refused))
    members.run("pass")
    assert members.all[0].state.old == {"self.old = [1]": [1], "self.old = []": []}.get(code, [5])


SECRETS = """
@dataclass{options}
class Row:
    a: int
    {field}

class Typed(TypedDict):
    a: int
    {key}
"""
HOLDERS = """
rows: Table[int, Row] = {}
keyed: Table[Key, int] = {}
listed: list[Row] = []
typed: Table[int, Typed] = {}
"""
KEY = "@dataclass(frozen=True)\nclass Key:\n    a: int\n"


@pytest.mark.essential
@pytest.mark.parametrize("options", ["", "(frozen=True)"])
def test_retired_data_is_erased_in_batches_once_all_members_retire_it(options, monkeypatch):
    monkeypatch.setattr("clusterconsensus.machine.cells.deploys.erasure.BATCH_ROWS", 2)
    old = SECRETS.format(options=options, field="b: Any = ''", key="b: str") + KEY + "    b: str"
    members = Members(class_of(HOLDERS + "gone: Table[int, Any] = {}", old), 1)
    members.run("""
        for n in range(5):
            self.rows[n] = Row(n, "secret" * 300 * n)
            self.keyed[Key(n, "secret")] = n
            self.typed[n] = {"a": n, "b": "secret"}
            self.gone[n] = [self.rows[n], "secret"]
        self.listed = [Row(n, "secret") for n in range(70)] + [self.rows[1]]
    """)
    retired = ["gone", "Row.b", "Key.b", "Typed.b"]
    new = SECRETS.format(options=options, field="", key="") + KEY
    engine = members.deploy(class_of(HOLDERS, new, f"retired={retired}"))
    assert engine.erase_retired(1, retired[1:]) is None
    members.spread(engine.erase_retired(1, retired))
    members.run("del self.rows[4]")
    assert members.erase() > 8
    assert members.erase() == 0
    for each in members.all:
        assert b"secret" not in b"".join(each.snapshot())
        check_invariants(each)
    shown = "result = [[each.a for each in part] for part in (self.rows.values(), self.keyed)]"
    assert members.run(shown) == [[0, 1, 2, 3], [0, 1, 2, 3, 4]]
    assert members.run("result = self.listed[-1] == self.rows[1], self.typed[3]") == [
        True,
        {"a": 3},
    ]


def test_retired_field_may_hold_shared_objects_of_a_deleted_class():
    part = "@dataclass\nclass Part:\n    a: int\n"
    members = Members(version(part + SHORT + "    parts: list[Part]"), 1)
    members.run("parts = [Part(1)] * 2; self.rows.update({1: Row(1, parts), 2: Row(2, parts)})")
    members.deploy(version(SHORT, "retired=['Row.parts']"))
    assert members.run("result = repr(self.rows)") == "{1: Row(a=1), 2: Row(a=2)}"
    members.erase()
    assert members.master.replica.store["&"].cells == {}


def test_renamed_attribute_with_a_constant_is_not_taken_for_empty():
    members = Members(class_of("old: list[int] = []"), 1)
    members.run("self.old = list(range(500))")
    with pytest.raises(ReplayError, match="seems to have been renamed"):
        members.start(class_of("new: list[int] = []"))


def test_call_that_only_reads_an_integer_in_a_new_float_attribute_does_not_round_it():
    members = Members(class_of("total: int = 0"), 1)
    members.run("self.total = 2**60 + 1")
    members.deploy(class_of("total: float = 0.0"))
    members.run("self.total")
    assert members.run("result = self.total") == 2**60 + 1


def test_constant_that_a_call_moves_into_an_erased_row_loses_its_retired_field(monkeypatch):
    monkeypatch.setattr("clusterconsensus.machine.cells.deploys.erasure.BATCH_ROWS", 1)
    attributes = "rows: Table[int, list[Row]] = {}"
    members = Members(class_of(attributes, FROZEN), 1)
    members.run("self.rows.update({0: [], 1: [Row(1, 'secret' * 100)] * 100})")
    short = SHORT.replace("dataclass", "dataclass(frozen=True)")
    engine = members.deploy(class_of(attributes, short, "retired=['Row.b']"))
    for _ in range(2):
        members.spread(engine.erase_retired(1, ["Row.b"]))
    members.run("self.rows[0] = self.rows.pop(1)")
    members.erase()
    assert b"secret" not in b"".join(engine.snapshot())


def test_typed_dict_that_a_call_moves_into_an_erased_row_loses_its_retired_key(monkeypatch):
    monkeypatch.setattr("clusterconsensus.machine.cells.deploys.erasure.BATCH_ROWS", 1)
    attributes = "rows: Table[int, Row] = {}"
    short = "from typing import TypedDict\nclass Row(TypedDict):\n    a: int\n"
    members = Members(class_of(attributes, short + "    b: str"), 1)
    members.run("self.rows.update({n: {'a': n, 'b': 'secret'} for n in range(3)})")
    engine = members.deploy(class_of(attributes, short, "retired=['Row.b']"))
    while (writes := engine.erase_retired(1, ["Row.b"])) is not None:
        members.spread(writes)
        members.run("rows = self.rows; rows[0], rows[1], rows[2] = rows[2], rows[0], rows[1]")
    assert b"secret" not in b"".join(engine.snapshot())


@pytest.mark.essential
def test_rollback_does_not_erase_an_attribute_that_a_later_class_has_added_again():
    members = Members(class_of("a: int = 0\nnotes: Table[int, str] = {}"), 1)
    members.run("self.notes[1] = 'old'")
    retiring = class_of("a: int = 0", options="retired=['notes']")
    later = class_of("a: int = 0\nb: int = 0\nnotes: Table[int, str] = {}")
    members.deploy(retiring)
    members.erase()
    members.deploy(later)
    members.run("self.notes[2] = 'new'")
    members.deploy(retiring)
    members.erase()
    members.deploy(later)
    assert members.run("result = list(self.notes.values())") == ["new"]


def test_rollback_does_not_erase_a_key_that_a_later_class_has_added_again():
    attributes = "rows: Table[int, Row] = {}"
    short = "class Row(TypedDict, total=False):\n    a: int\n"
    members = Members(class_of(attributes, short + "    b: str"), 1)
    members.run("self.rows[1] = {'b': 'old'}")
    retiring = class_of(attributes, short, "retired=['Row.b']")
    later = class_of(attributes + "\nadded: int = 0", short + "    b: str")
    members.deploy(retiring)
    members.erase()
    members.deploy(later)
    members.run("self.rows[2] = {'b': 'new'}")
    members.deploy(retiring)
    members.erase()
    assert members.run("result = list(self.rows.values())") == [{}, {"b": "new"}]


def enum_of(base, members):
    lines = "".join(f"    {each}\n" for each in members)
    return version(f"from enum import EJECT, IntFlag\nclass Row({base}):\n{lines}")


@pytest.mark.essential
@pytest.mark.parametrize(
    ("base", "edits", "written"),
    [
        ("Enum", [["A = 1"]], "Row.B"),
        ("Enum", [["A = 1", "_missing_ = classmethod(lambda cls, _: cls.A)"]], "Row.B"),
        ("Flag", [["A = 1"]], "Row.A | Row.B"),
        ("Flag, boundary=EJECT", [["A = 1"]], "Row.A | Row.B"),
        ("Enum", [["A = 1"], ["A = 1", "C = 2"]], "Row.B"),
        ("IntFlag", [["A = 1"], ["A = 1", "C = 2"]], "Row.A | Row.B"),
    ],
)
def test_removed_member_that_an_old_master_writes_is_refused_by_the_new_class(base, edits, written):
    members = Members(enum_of(base, ["A = 1", "B = 2"]), 1)
    old = members.master
    members.run("self.rows[1] = Row.A")
    for each in edits:
        new = members.deploy(enum_of(base, each))
        members.run("self.rows[2] = Row.A")
    members.master = old
    members.run(f"self.rows[3] = {written}")
    members.master = new
    for use in (lambda: new.state.rows[3], lambda: members.run("self.rows[4] = self.rows[3]")):
        with pytest.raises(UnreadableError, match=r"stored [23]"):
            use()
    assert members.run("result = self.rows[1] is self.rows[2] is Row.A")
    assert members.last.writes == b""
    members.master = old
    assert members.run(f"result = list(self.rows.values()) == [Row.A, Row.A, {written}]")


def test_old_class_does_not_take_a_new_member_for_the_removed_one_with_its_value():
    members = Members(enum_of("Enum", ["A = 1", "B = 2"]), 1)
    old = members.master
    for each in (["A = 1"], ["A = 1", "C = 2"]):
        members.run("pass")
        members.deploy(enum_of("Enum", each))
    members.run("self.rows[1] = Row.C")
    with pytest.raises(UnreadableError, match=r"another member than Row\.B"):
        old.state.rows[1]

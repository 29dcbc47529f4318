"""A member notices that the factory of an omitted field uses another default than its master's."""

from itertools import permutations, product

import pytest

from clusterconsensus import ReplayError
from clusterconsensus.runtime.versions.replay.defaults import ClassDefaults
from clusterconsensus.runtime.versions.replay.master_defaults import MasterDefaults
from tests.machine.shops import order, record, shop

PLAIN_KINDS = ["dataclass", "struct", "model"]
KINDS = [
    (outer, inner)
    for outer, inner in product(PLAIN_KINDS, repeat=2)
    if (outer, inner) != ("model", "struct")  # pydantic has no schema for a Struct
]
CHANGING = "currency: str = <'EUR'¦'USD'>"
IMPORTING = "def reference():\n    from editable_shop import setting\n    return setting('r')\n"
"""A factory that counts as omitting every field of every record."""
FIELDS = {
    "nested": "payer: Payer = made(Payer)",
    "two deep": "payer: Account = made(Account)",
    "in a list": "payer: list[Payer] = made(lambda: [Payer()])",
    "partial": "payer: Payer = made(functools.partial(Payer))",
    "alias": "payer: Payer = made(Annotated[Payer, {}])",
    "only its value": "payer: str = made(lambda: Payer().currency)",
}


def checkers(kind, inner_kind, field, arguments, *, is_declared, is_annotated=True):
    """Return the checks of two versions of a class, between which ``Payer``'s default changes."""
    source = "import functools\n"
    source += record(inner_kind, "Payer", CHANGING)
    source += record(kind, "Account", "payer: Payer = made(Payer)") + order(kind, FIELDS[field])
    more = f"""
    {"payers: list[Payer] = []" * is_annotated}

    def build(self, name: str) -> None:
        self.orders.append(Order({arguments}))
"""
    return checkers_of(source, more, is_declared=is_declared)


def checkers_of(source, more, *, is_declared=True):
    machines = {n: shop(source, n, is_declared=is_declared, more=more)() for n in (1, 2)}
    return [
        MasterDefaults(ClassDefaults(machine), number if is_declared else 1, ["build"])
        for number, machine in machines.items()
    ]


@pytest.mark.parametrize("is_annotated", [True, False], ids=["annotated", "not annotated"])
@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "undeclared"])
@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize(("kind", "inner_kind"), KINDS)
def test_call_is_refused_if_a_factory_uses_another_default(
    kind, inner_kind, field, is_declared, is_annotated
):
    both = checkers(
        kind, inner_kind, field, "name=name", is_declared=is_declared, is_annotated=is_annotated
    )
    for master, member in permutations(both):
        master.check("build", master.describe(["build"]))
        with pytest.raises(ReplayError, match="has changed"):
            member.check("build", master.describe(["build"]))


def test_call_is_applied_if_it_passes_the_field_with_the_factory():
    arguments = "name=name, payer=Payer(currency='EUR')"
    both = checkers("struct", "struct", "nested", arguments, is_declared=True)
    for master, member in permutations(both):
        item = master.describe(["build"])
        assert item
        member.check("build", item)


def building(*lines):
    return "\n    def build(self, name: str) -> None:\n" + "".join(f"        {x}\n" for x in lines)


def applies(member, master):
    try:
        member.check("build", master.describe(["build"]))
    except ReplayError:
        return False
    return True


@pytest.mark.parametrize("call", ["Order(name=name, ref='x')", "Order(**{'name': name})"])
@pytest.mark.parametrize("kind", ["struct", "model"])
def test_factory_that_reaches_many_records_does_not_hide_a_changed_default(kind, call):
    others = [f"Other{number}" for number in range(40)]
    fields = [f"field_{number}: int = 0" for number in range(6)]
    source = "".join(record(kind, name, *fields) for name in others)
    source += IMPORTING + order(kind, CHANGING, "ref: str = made(reference)")
    more = "\n" + "".join(f"    {name.lower()}: list[{name}] = []\n" for name in others)
    old, new = checkers_of(source, more + building(f"self.orders.append({call})"))
    assert not applies(new, master=old)
    assert not applies(old, master=new)


@pytest.mark.parametrize("kind", PLAIN_KINDS)
def test_default_that_a_factory_only_may_use_stops_no_member_of_the_same_version(kind):
    source = record(kind, "Hello", "process: int = <1¦2>")
    source += IMPORTING + order(kind, "ref: str = made(reference)")
    more = "\n    hellos: list[Hello] = []\n" + building("self.orders.append(Order(name=name))")
    first, second = checkers_of(source, more, is_declared=False)
    assert applies(first, master=second)
    assert applies(second, master=first)
    old, new = checkers_of(source, more)
    assert not applies(new, master=old)


@pytest.mark.parametrize("kind", ["dataclass", "struct"])
def test_empty_list_of_records_uses_none_of_their_defaults(kind):
    source = record(kind, "Line", CHANGING) + order(kind, "lines: list[Line] = made(list[Line])")
    line = "<Line()¦Line('USD' if self.context.version != 1 else 'EUR')>"
    old, new = checkers_of(source, building(f"Order(name).lines.append({line})"))
    assert applies(old, master=new)


@pytest.mark.parametrize("kind", ["struct", "model"])
def test_field_that_the_factory_passes_is_logged_as_passed(kind):
    source = record(kind, "Payer", CHANGING, "age: int = 0")
    source += order(kind, "currency: str = made(lambda: Payer(currency='EUR').currency)")
    call = "<Order(name=name, currency=Payer().currency)¦Order(name=name)>"
    old, new = checkers_of(source, "\n    payers: list[Payer] = []\n" + building(call))
    assert applies(old, master=new)


@pytest.mark.parametrize("arguments", ["'EUR'", "currency='EUR'"])
def test_field_that_a_partial_passes_stops_no_member_of_the_same_version(arguments):
    source = "import functools\n" + record("struct", "Payer", CHANGING)
    source += order("struct", f"payer: Payer = made(functools.partial(Payer, {arguments}))")
    first, second = checkers_of(source, building("Order(name)"), is_declared=False)
    assert applies(second, master=first)


@pytest.mark.parametrize("kind", PLAIN_KINDS)
def test_factory_of_a_record_that_no_annotation_names_is_checked(kind):
    source = record(kind, "Payer", CHANGING) + record(kind, "Account", "payer: Payer = made(Payer)")
    source += record(kind, "Quote", "account: Account = made(Account)") + order(kind)
    old, new = checkers_of(source, building("Order(name=Quote().account.payer.currency)"))
    assert not applies(new, master=old)
    assert not applies(old, master=new)


def test_factories_that_build_each_other_are_checked():
    source = record("struct", "Left", CHANGING, "right: Any = made(lambda: Right(None))")
    source += record("struct", "Right", "left: Any = made(lambda: Left())")
    old, new = checkers_of(
        source + order("struct", "left: Left = made(Left)"), building("Order(name)")
    )
    assert not applies(new, master=old)


@pytest.mark.parametrize(
    "factory",
    ["UUID(int=0)", "functools.partial(deque[Annotated[int, {}]], maxlen=3)"],
    ids=["not callable", "not hashable"],
)
def test_unusual_factory_does_not_prevent_the_start(factory):
    source = "import functools\n" + order("model", f"extra: Any = made({factory})")
    old, new = checkers_of(source, building("Order(name=name, extra=1)"))
    assert applies(new, master=old)

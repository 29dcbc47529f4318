"""A call gets the defaults of the version that received it, or else it is refused."""

import sys
from asyncio import run
from itertools import count, permutations
from types import ModuleType

import pytest

from clusterconsensus import ReplayError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine import base, screen
from clusterconsensus.machine.methods.guard import Guard
from clusterconsensus.machine.methods.signatures import LoggedItems
from clusterconsensus.state import Context
from tests.machine.defaults import CODEC, sent
from tests.machine.deploys import LOG_ONLY, deploy, form_cluster
from tests.participant.helpers import cluster

STEPS = "docs/classes/changing.md#changing-a-default"

PROGRAM = """
import attrs, dataclasses, enum, msgspec
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple, NotRequired, TypedDict, TypeVar
from pydantic import BaseModel, Field, field_validator, model_validator
from clusterconsensus import Machine

Size = enum.Enum("Size", "S L")
LOW, HIGH = 3, 5
made = lambda factory: {factory}

{header}:
    name: str
    value: {value}
{more}

class Shop(Machine, version={version}):
    orders: list[Order] = []

    def show(self, given: {taken}) -> str:
        return repr([given, isinstance(given, BaseModel) and given.model_dump(exclude_unset=True)])

    def place(self, order: Order) -> Order:
        self.orders.append(order)
        return order
"""
STRUCT_FIELD = "msgspec.field(default_factory=factory)"
KINDS = {
    "dataclass": (
        "@dataclasses.dataclass\nclass Order",
        "dataclasses.field(default_factory=factory)",
    ),
    "struct": ("class Order(msgspec.Struct, frozen=True, tag=True)", STRUCT_FIELD),
    "array": ("class Order(msgspec.Struct, array_like=True)", STRUCT_FIELD),
    "attrs": ("@attrs.frozen\nclass Order", "attrs.Factory(factory)"),
    "model": ("class Order(BaseModel)", "Field(default_factory=factory)"),
    "tuple": ("class Order(NamedTuple)", "None"),
    "dict": ("class Order(TypedDict)", "None"),
    "partial dict": ("class Order(TypedDict, total=False)", "None"),
    "omitting": ("class Order(msgspec.Struct, omit_defaults=True)", STRUCT_FIELD),
}
RECORDS = ["dataclass", "struct", "array", "attrs", "model"]
ORDER = {"name": "x"}
OMITTED = object()
CHANGED = ("int = 5", "int = 3")


@pytest.fixture
def define(monkeypatch):
    """Return a function that defines the next version of the program."""

    def define(kind, value, more="", taken="Order", name="Order"):
        (header, factory), version = KINDS[kind], next(versions)
        module = ModuleType(f"shop_{version}")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        parts = {"header": header, "factory": factory, "value": value, "more": more, "taken": taken}
        exec(PROGRAM.format(version=version, **parts).replace("Order", name), vars(module))
        return module

    versions = count(1)
    return define


def order_of(kind):
    return ["x"] if kind in ("array", "tuple") else ORDER


def guard_of(app):
    return Guard(app.Shop(), lambda session: False)


def applied(receiver, member, given, **release):
    """Return the result on a member of a call that another has received; see ``sent``."""
    args = [] if given is OMITTED else [given]
    data, signatures = sent(receiver.Shop(), ["show", args, {}], **release)
    guard = guard_of(member)
    guard.check_call(CODEC.decode_change(data), signatures, FEATURE_LEVEL, 1, has_checksum=False)
    return guard.apply(CODEC.decode_change(data), Context(1, 0, 5.0, 1), signatures, verify=True)


def unattached(receiver, member, given):
    """Like ``applied``, for a call that 0.10.0 has logged."""
    return applied(receiver, member, given, is_attached=False)


def assert_agree(old, new, given):
    assert applied(old, new, given) == applied(old, old, given)
    assert applied(new, old, given) == applied(new, new, given) != applied(old, old, given)
    assert unattached(old, new, given) == applied(old, old, given)
    assert unattached(new, old, given) == applied(new, new, given)


@pytest.mark.parametrize("kind", RECORDS)
@pytest.mark.parametrize(
    ("annotation", "before", "after"),
    [
        ("int", "5", "3"),
        ("str | None", "None", "'eu'"),
        ("float", "0", "0.5"),
        ("float", "made(lambda: LOW)", "made(lambda: HIGH)"),
        ("Size", "Size.S", "Size.L"),
        ("Decimal", "Decimal('1.50')", "Decimal(2)"),
        ("Path", "Path('a')", "Path('b')"),
        ("tuple[int, ...]", "()", "(1,)"),
        ("bool", "made(bool)", "True"),
        ("list[str]", "made(list)", "made(lambda: ['eu'])"),
        ("list[str]", "made(list[str])", "made(lambda: ['eu'])"),
        ("list[str]", "made(list[str])", "made(lambda: sorted('eu'))"),
        ("deque[str]", "made(deque)", "made(lambda: deque('eu'))"),
        ("Counter[str]", "made(lambda: Counter())", "made(lambda: Counter('eu'))"),
    ],
)
def test_both_versions_use_the_default_of_the_receiver(define, kind, annotation, before, after):
    old, new = (define(kind, f"{annotation} = {each}") for each in (before, after))
    assert_agree(old, new, order_of(kind))


@pytest.mark.parametrize("kind", ["dataclass", "struct", "array", "model"])
@pytest.mark.parametrize("before", ["list[int] = made(list[int])", "int = 5"])
def test_default_survives_in_a_renamed_record_that_requires_the_field(define, kind, before):
    old, new = define(kind, before), define(kind, before.partition("=")[0], name="Sale")
    given = order_of(kind)
    assert applied(old, new, given) == applied(old, old, given).replace("Order", "Sale")


@pytest.mark.parametrize(
    ("kind", "parent"),
    [
        *((kind, "msgspec.Struct") for kind in RECORDS),
        ("model", "BaseModel"),
        ("dataclass", "BaseModel"),
    ],
)
def test_nested_records_can_swap_the_defaults_of_one_field_name(define, kind, parent):
    cart = f"class Cart({parent}):\n    orders: dict[str, list[Order | None]]\n    value: "
    old, new = (define(kind, own, cart + other, "Cart") for own, other in (CHANGED, CHANGED[::-1]))
    assert_agree(old, new, {"orders": {"a": [order_of(kind), None]}})


DERIVES = """
    def __post_init__(self):
        self.name += str(self.value)
"""
CHECKS = """
    @model_validator(mode="after")
    def check(self):
        assert self.value >= len(self.name)
        return self
"""
DOUBLES = """
    double = field_validator("value")(lambda value: 2 * value)
"""
NOTICES = """
    @model_validator(mode="after")
    def check(self):
        self.name = str("value" in self.model_fields_set)
        return self
"""
PARENT_FILLS = """
class Cart(BaseModel):
    order: Order
    fill = field_validator("order", mode="before")(
        lambda data: {"value": 9} | data if isinstance(data, dict) else data
    )
"""


@pytest.mark.parametrize(("kind", "hook"), [("dataclass", DERIVES), ("model", CHECKS)])
def test_hook_sees_the_default_of_the_receiver(define, kind, hook):
    old, new = (define(kind, each, hook) for each in CHANGED)
    assert_agree(old, new, ORDER)
    assert applied(old, new, {"name": "four"}) == applied(old, old, {"name": "four"})


@pytest.mark.parametrize(
    ("kind", "before", "after", "hook"),
    [
        ("model", *CHANGED, DOUBLES),
        ("model", "int = 5", "int = 0", DOUBLES),
        ("model", *CHANGED, NOTICES),
        ("tuple", *CHANGED, ""),
        ("dataclass", "float = 0", "float = 1", DERIVES),
        ("dataclass", "int = None", "int = 1", ""),
        ("dataclass", "Sequence[int] = ()", "Sequence[int] = made(lambda: [1])", ""),
        ("dataclass", *(f"Sequence[int] = made(lambda: ({n},))" for n in ("LOW", "HIGH")), ""),
        ("struct", *(f"dict = made(lambda: defaultdict(int, a={n}))" for n in (1, 2)), ""),
        ("struct", "Any = msgspec.UNSET", "Any = None", ""),
        ("omitting", "Any = msgspec.UNSET", "Any = None", ""),
        ("omitting", *(f"deque = made(lambda: deque([1], {n}))" for n in (2, 3)), ""),
        ("dataclass", *(f"int = made(lambda: {n} / 2)" for n in ("LOW", "HIGH")), ""),
        ("struct", *(f"deque = made(lambda: deque([1], {n}))" for n in (2, 3)), ""),
        ("struct", *(f"defaultdict = made(lambda: defaultdict({f}))" for f in ("int", "list")), ""),
    ],
)
def test_default_that_cannot_be_reproduced_is_refused_only_if_it_changes(
    define, kind, before, after, hook
):
    old, given = define(kind, before, hook), order_of(kind)
    with pytest.raises(ReplayError, match=rf"Order\.value has changed.*{STEPS}"):
        unattached(old, define(kind, after, hook), given)
    if hook or kind == "tuple" or "UNSET" in before:
        with pytest.raises(ReplayError, match=rf"Order\.value has changed.*{STEPS}"):
            applied(old, define(kind, after, hook), given)
    else:
        assert applied(old, define(kind, after, hook), given) == applied(old, old, given)
    extended = define(kind, before, hook, taken="Order, count: int = 1")
    assert unattached(old, extended, given) == applied(old, old, given)
    assert applied(old, extended, given) == applied(old, old, given)


def test_call_is_refused_if_a_parent_would_treat_the_built_record_differently(define):
    old, new = (define("model", each, PARENT_FILLS, "Cart") for each in CHANGED)
    with pytest.raises(ReplayError, match=STEPS):
        applied(old, new, {"order": ORDER})


@pytest.mark.parametrize(
    "values", [CHANGED, ("list = made(list[int])", "list = made(lambda: [1])")]
)
def test_call_without_a_signature_refuses_the_start_with_another_default(define, values):
    old, new = (guard_of(define("struct", each)) for each in values)
    old.previous = new.previous = old.description
    logged = ["show", [ORDER], {}], b"", FEATURE_LEVEL, 1
    old.check_call(*logged, has_checksum=False)
    with pytest.raises(ReplayError, match=STEPS):
        new.check_call(*logged, has_checksum=False)


@pytest.mark.slow
@pytest.mark.parametrize("kind", RECORDS)
def test_deploy_and_replay_fail_no_call_and_keep_each_value(define, tmp_path, kind):
    more = "    regions: list[str] = made({})"
    old = define(kind, "int = 5", more.format("list[str]"))
    new = define(kind, "int = 3", more.format("lambda: ['eu']"))
    apps, expected = dict.fromkeys("abc", old), []

    def values(shop):
        return [(order.value, list(order.regions)) for order in shop.orders]

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await form_cluster(members, old)
            for updated in "cba":
                await deploy(members, updated, new.Shop())
                apps[updated] = new
                for name, app in apps.items():
                    order = await members[name].call(app.Shop.place, order_of(kind))
                    expected.append((5, []) if app is old else (3, ["eu"]))
                    assert (order.value, order.regions) == expected[-1]
                for name in apps:
                    assert await members[name].read(values) == expected
                    assert members[name].status().divergences == 0

    run(main())


def test_signature_alone_gives_no_default_to_another_record_with_that_field_name(define):
    cart = "class Cart(msgspec.Struct):\n    order: Order\n    value: int = 3"
    old, new = (define("struct", each, cart, "Cart") for each in CHANGED)
    signature = base.method_of(old.Shop, "show").encoded_signature  # all that 0.9.0 logs
    with pytest.raises(TypeError, match=STEPS):
        base.resolve(new.Shop(), ["show", [{"order": ORDER}], {}], LoggedItems(signature))


def test_equal_classes_record_equal_defaults_and_none_that_the_signature_has(define):
    def recorded(value):
        return base.method_of(define("struct", value, "import os").Shop, "show").encoded_defaults

    varying = "deque[bytes] = made(lambda: deque([os.urandom(16)], 2))"
    assert recorded(varying) == recorded(varying)
    assert recorded("int = 5") == b""


@pytest.mark.parametrize("parent", ["TypedDict", "NamedTuple"])
def test_required_fields_add_nothing_to_the_log(define, parent):
    app = define("struct", "int", f"class Cart({parent}):\n    size: int", "Cart")
    assert base.method_of(app.Shop, "show").encoded_defaults == b""
    assert guard_of(app).description.defaults == {}


CONSUMES = """
IDS = [1, 2]
take = IDS.pop
def assign():
    IDS[0] += 1
    return IDS[0]
class Cart(msgspec.Struct):
    id: float = made({})
"""


@pytest.mark.parametrize(
    "factory",
    [
        "lambda: IDS.pop()",
        "lambda: take()",
        "assign",
        "(lambda enclosed: lambda: enclosed())(take)",
        "lambda bound=take: bound()",
        "lambda: (lambda: take())() + 0.5",
    ],
)
def test_recording_runs_no_factory_that_has_side_effects(define, factory):
    app = define("struct", "int", CONSUMES.format(factory), "Cart")
    guard_of(app)
    assert app.IDS == [1, 2]


HISTORY = """
@dataclasses.dataclass
class History:
    last: deque[int] = made(lambda: deque(maxlen=3))
    {}
@dataclasses.dataclass
class Cart:
    history: History = made(History)
"""


def test_default_record_can_gain_and_lose_a_bounded_deque(define):
    second = "first: deque[int] = made(lambda: deque(maxlen=1))"
    none = HISTORY.replace("last:", "# last:").format("size: int = 1")
    one, two = HISTORY.format("size: int = 1"), HISTORY.format("size: int = 1; " + second)
    apps = [define("dataclass", "int", each, "Cart") for each in (none, one, two)]
    for receiver, member in permutations(apps, 2):
        assert applied(receiver, member, {}) == applied(member, member, {})


def test_default_record_with_a_bounded_deque_can_gain_and_lose_a_field(define):
    old, new, changed = (
        define("dataclass", "int", HISTORY.format(field), "Cart")
        for field in ("", "size: int = 1", "size: int = 2")
    )
    assert applied(old, new, {}) == applied(new, new, {})
    assert applied(new, old, {}) == applied(old, old, {})
    with pytest.raises(ReplayError, match=STEPS):
        unattached(new, changed, {})
    assert applied(new, changed, {}) == applied(new, new, {})


def with_moved_field(define, inner, outer):
    cart = "\nclass Cart(msgspec.Struct):\n    order: Order"
    return (
        define("struct", "int = 1", f"    tags: {inner}{cart}", "Cart"),
        define("struct", "int = 1", f"{cart}\n    tags: {outer}", "Cart"),
    )


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("constant", ["int = 0", "list = made(lambda: [1])"])
def test_new_field_does_not_inherit_the_default_of_another_record(define, constant, is_recorded):
    empty, given = "list[str] = made(list[str])", {"order": ORDER}
    outwards = with_moved_field(define, empty, constant)
    inwards = reversed(with_moved_field(define, constant, empty))
    for old, new in (outwards, inwards):
        assert applied(old, new, given, is_recorded=is_recorded) == applied(new, new, given)


def test_constant_that_both_moves_and_changes_is_a_new_field_if_its_owner_was_logged(define):
    for old, new in permutations(with_moved_field(define, *CHANGED)):
        with pytest.raises(ReplayError, match=STEPS):
            unattached(old, new, {"order": ORDER})
        assert applied(old, new, {"order": ORDER}) == applied(new, new, {"order": ORDER})


def test_field_can_move_out_of_a_removed_record(define):
    cart = "    tags: list[str] = made(list[str])\nclass Cart(msgspec.Struct):\n    order: Order"
    old = define("struct", "int = 1", cart, "Cart")
    cart = "class Cart(msgspec.Struct):\n    order: Order\n    tags: int = 0"
    new = define("struct", "int = 1", cart, "Cart", name="Sale")
    assert applied(old, new, {"order": ORDER}) == applied(new, new, {"order": ORDER})


@pytest.mark.parametrize("before", ["list = made(list[int])", "bool = made(bool)"])
def test_empty_default_that_was_not_recorded_is_not_replaced(define, before):
    after = "list = made(lambda: [1])" if "list" in before else "bool = True"
    with pytest.raises(ReplayError, match=STEPS):
        applied(define("struct", before), define("struct", after), ORDER, is_recorded=False)


@pytest.mark.parametrize(
    ("annotation", "default", "plain", "is_recorded"),
    [
        ("int", "5", 5, False),
        ("str | None", "None", None, False),
        ("bool", "True", True, True),
        ("list[str]", "made(list[str])", [], True),
    ],
)
def test_optional_key_can_become_a_field(define, annotation, default, plain, is_recorded):
    old = define("dict", f"'NotRequired[{annotation}]'")
    new = define("dataclass", f"{annotation} = {default}")
    assert applied(old, new, ORDER, is_recorded=is_recorded) == applied(new, new, ORDER)
    assert applied(new, old, ORDER) == applied(old, old, ORDER | {"value": plain})


def test_defaultdict_whose_factory_returns_another_value_is_refused(define):
    old, new = (define("struct", f"dict = made(lambda: defaultdict(lambda: {n}))") for n in (0, 1))
    with pytest.raises(ReplayError, match=STEPS):
        unattached(old, new, ORDER)


@pytest.mark.parametrize("other", ["defaultdict(ZERO)", "defaultdict(UNKNOWN)", "Counter()"])
def test_defaultdict_can_get_an_equivalent_factory(define, other):
    more = "ZERO, UNKNOWN = lambda: 0, lambda: abs(0)"
    values = [f"dict = made(lambda: {each})" for each in ("defaultdict(int)", other)]
    for old, new in permutations(define("struct", each, more) for each in values):
        assert unattached(old, new, ORDER) == unattached(new, new, ORDER)


@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
def test_record_that_bounds_a_type_variable_gets_the_default_of_the_receiver(define, kind):
    old, new = (define(kind, each, "T = TypeVar('T', bound=Order)", "list[T]") for each in CHANGED)
    assert_agree(old, new, [ORDER])


@pytest.mark.parametrize("taken", ["Path = Path('{}')", "deque[str] = deque('{}')"])
def test_parameter_gets_the_path_or_deque_of_the_receiver(define, taken):
    old, new = (define("struct", "int", taken=taken.format(each)) for each in "ab")
    assert_agree(old, new, OMITTED)
    assert applied(old, new, OMITTED, is_recorded=False) == applied(new, new, OMITTED)


@pytest.mark.parametrize("taken", ["Path = Path('{}'), /", "int = Path('{}')"])
def test_local_path_that_cannot_be_passed_is_not_refused(define, taken):
    one, other = (define("struct", "int", taken=taken.format(each)) for each in "ab")
    assert unattached(one, other, OMITTED) == unattached(other, other, OMITTED)


PARSES = """
    parse = model_validator(mode="before")(lambda cls, text: {"name": text})
"""
CHOOSES = """
class Numbered(BaseModel):
    name: int
    value: int = 0
class Cart(BaseModel):
    order: Numbered | Order
"""


@pytest.mark.parametrize(
    ("more", "taken", "given"),
    [(PARSES, "list[Order]", ["x"]), (CHOOSES, "Cart", {"order": ORDER})],
    ids=["validator", "union"],
)
def test_model_that_plain_data_does_not_show_gets_no_other_default(define, more, taken, given):
    old, new = (define("model", each, more, taken) for each in CHANGED)
    with pytest.raises(ReplayError, match=rf"Order\.value has changed.*{STEPS}"):
        applied(old, new, given)
    extended = define("model", CHANGED[0], more, f"{taken}, count: int = 1")
    assert applied(old, extended, given) == applied(old, old, given)


def test_defaultdict_whose_keys_follow_the_hash_order_is_unchanged(define):
    value = "dict = made(lambda: defaultdict(int, dict.fromkeys({!r}, 1)))"
    one, same, other = (define("struct", value.format(keys)) for keys in ("ab", "ba", "ac"))
    assert unattached(one, same, ORDER) == unattached(same, same, ORDER)
    with pytest.raises(ReplayError, match=STEPS):
        unattached(one, other, ORDER)


def test_bound_may_exist_only_for_type_checkers(define):
    box = "@dataclasses.dataclass\nclass Box[T: Missing]:\n    item: T"
    app = define("struct", "int", box, "Box[int]")
    assert applied(app, app, {"item": 1}) == "[Box(item=1), False]"


def test_changed_default_counts_as_given_if_the_struct_omits_defaults(define):
    """The encoding hides whether it was given, so 0 becomes 0.0 in a call of 0.10.0."""
    old, new = (define("omitting", f"float = {each}", DERIVES) for each in (0, 1))
    assert unattached(old, new, ORDER) == unattached(old, old, ORDER | {"value": 0})


def test_time_that_a_model_gets_at_its_import_is_logged(define):
    cart = "from datetime import date\nclass Cart(BaseModel):\n    day: date = date(2030, 1, {})"
    one, other = (define("struct", "int", cart.format(day), "Cart") for day in (1, 2))
    data = screen(one.Shop(), CODEC, CODEC.encode_change(["show", [{}], {}]))
    _, ((_, bound), _) = base.resolve(other.Shop(), CODEC.decode_change(data))
    assert bound.day == one.Cart().day


def test_key_of_a_partial_dict_can_become_a_field(define):
    old, new = define("partial dict", "bool"), define("dataclass", "bool = True")
    assert applied(old, new, ORDER) == applied(new, new, ORDER)


@pytest.mark.parametrize(
    ("default", "added"),
    [("msgspec.UNSET", {}), ("made(lambda: deque([1], 2))", {"value": [1]})],
)
def test_field_with_an_inexact_default_can_become_an_optional_key(define, default, added):
    old, new = define("struct", f"Any = {default}"), define("partial dict", "Any")
    assert applied(old, new, ORDER) == applied(new, new, ORDER | added)


def test_optional_named_tuple_can_be_none_while_its_default_changes(define):
    old, new = (define("tuple", each, taken="list[Order | None]") for each in CHANGED)
    given = [None, ["x", 1]]
    assert applied(old, new, given) == applied(old, old, given)


def test_search_for_models_ends_in_a_record_that_refers_to_itself(define):
    cart = """
@dataclasses.dataclass
class Cart:
    order: Order
    root: Any = None
    def __post_init__(self):
        self.root = self
"""
    old, new = (define("model", each, cart, "Cart") for each in CHANGED)
    signature = base.method_of(old.Shop, "show").encoded_signature
    call = ["show", [{"order": ORDER | {"value": 1}}], {}]
    _, ((_, bound), _) = base.resolve(new.Shop(), call, LoggedItems(signature))
    assert bound.root is bound


def with_cart(define, inner, outer, names=("Order", "Cart")):
    """Define two nested records that both have the field ``value``."""
    cart = f"class {names[1]}(msgspec.Struct):\n    order: Order\n    value: {outer}"
    return define("struct", inner, cart, names[1], name=names[0])


@pytest.mark.parametrize("defaults", [(5, 5), (3, 5), (1, 2)])
def test_changed_default_is_refused_if_renaming_hides_its_record(define, defaults):
    old = with_cart(define, *CHANGED)
    new = with_cart(define, *(f"int = {each}" for each in defaults), names=("Sale", "Basket"))
    with pytest.raises(ReplayError, match=STEPS):
        applied(old, new, {"order": ORDER})


def test_renamed_records_keep_their_different_defaults(define):
    old, new = with_cart(define, *CHANGED), with_cart(define, *CHANGED, names=("Sale", "Basket"))
    assert applied(old, new, {"order": ORDER}) == applied(new, new, {"order": ORDER})


def test_signature_alone_gives_no_default_to_a_new_field_with_the_same_name(define):
    old = define("struct", "int = 5", "class Cart(msgspec.Struct):\n    order: Order", "Cart")
    new = with_cart(define, "int = 3", "int = 4")
    with pytest.raises(ReplayError, match=STEPS):
        applied(old, new, {"order": ORDER}, is_recorded=False)


def test_signature_alone_gives_no_default_of_a_removed_field_to_another_record(define):
    old = with_cart(define, *CHANGED)
    new = define("struct", "int = 4", "class Cart(msgspec.Struct):\n    order: Order", "Cart")
    with pytest.raises(ReplayError, match=STEPS):
        applied(old, new, {"order": ORDER}, is_recorded=False)


def test_signature_alone_does_not_turn_a_tuple_into_a_list(define):
    old, new = (define("dataclass", f"Sequence[int] = ({each},)") for each in (1, 2))
    with pytest.raises(ReplayError, match=STEPS):
        applied(old, new, ORDER, is_recorded=False)


@pytest.mark.parametrize("after", ["made(list[str])", "made(list)"])
def test_empty_default_that_was_not_recorded_can_stay_empty(define, after):
    old = define("struct", "list[str] = made(list[str])")
    new = define("struct", f"list[str] = {after}", taken="Order, count: int = 1")
    assert applied(old, new, ORDER, is_recorded=False) == applied(old, old, ORDER)


@pytest.mark.parametrize("is_recorded", [True, False])
def test_default_can_change_while_a_preceding_field_is_added_or_removed(define, is_recorded):
    cart = "class Cart(msgspec.Struct):\n    order: Order\n    {}\n    size: int = {}"
    apps = {
        size: define("struct", "int = 1", cart.format(field, size), "Cart")
        for field, size in [("", 5), ("note: str = ''", 3)]
    }
    for size, other in permutations(apps):
        result = applied(apps[size], apps[other], {"order": ORDER}, is_recorded=is_recorded)
        assert f"size={size}" in result


ITEM = "class Item(msgspec.Struct):\n    {}\nclass Cart(msgspec.Struct):\n    item: Item"


@pytest.mark.parametrize("before", ["price: int = 5", "size: int = 1; price: int = 5"])
def test_first_field_of_a_nested_record_gets_the_default_of_the_receiver(define, before):
    fields = (before, "price: int = 3; size: int = 1")
    old, new = (define("struct", "int", ITEM.format(each), "Cart") for each in fields)
    assert "price=5" in applied(old, new, {"item": {}})

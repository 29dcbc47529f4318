"""Records that a method builds keep their values when a deploy changes a default (V12)."""

import asyncio
from operator import methodcaller

import pytest

from clusterconsensus import Participant, ReadFailedError, ReplayError
from clusterconsensus.machine.fields import record_types_in
from clusterconsensus.runtime.versions.repair.comparison import StateComparison
from clusterconsensus.runtime.versions.replay import recorder
from clusterconsensus.runtime.versions.replay.fingerprint import MAX_OBJECTS
from clusterconsensus.runtime.versions.replay.master_defaults import MasterDefaults
from clusterconsensus.runtime.versions.replay.omissions import Scope, omissions
from tests.machine.declared import treat_as_large
from tests.machine.shops import Shops, order, record, shop

CURRENCY = "currency: str = <'EUR'¦'USD'¦'USD'>"
ORDER = order("dataclass", CURRENCY)
REFUSAL = r"field Order\.currency has changed, and logged calls of 'build'.*take a snapshot"
HELPERS = """
import functools
def make(name):
    return Order(name=name)
def make_fully(name):
    return Order(name=name, currency="EUR")
def make_late(name):
    from editable_shop import make
    return make(name)
def convert(data, kind):
    return kind(data)
def digits():
    import decimal
    return decimal.getcontext().prec
ORDERS = list[Order]
MAKERS = {"order": Order}
PARTIAL = functools.partial(make, "x")
class Factory:
    @staticmethod
    def create():
        return make("x")
    def new(self):
        return make("x")
FACTORY = Factory()
app = type(functools)("app")
app.models = type(functools)("app.models")
app.models.Order = Order
"""


@pytest.fixture
def large_state(monkeypatch):
    """Keep the replay check and the comparison of small states from helping."""
    monkeypatch.setattr(recorder, "DIGEST_OBJECTS", 0)
    treat_as_large(monkeypatch, objects=1)


@pytest.fixture
def unlogged_defaults(monkeypatch):
    """Let masters log no defaults, as those of release 0.11.0, so that only comparisons help."""
    monkeypatch.setattr(MasterDefaults, "describe", lambda *_: b"")


def building(expression="Order(name)", source=ORDER):
    """Return three versions of a shop whose method ``build`` stores an expression."""
    more = f"""
    def build(self, name: str, count: int = 1) -> None:
        for _ in range(count):
            self.orders.append({expression})

    def _make(self, name):
        return Order(name=name)
"""
    return {number: shop(source + HELPERS, number, more=more) for number in (1, 2, 3)}


async def build(shops, name, count=1):
    await shops.on(name, methodcaller("submit", ["build", ["x", count], {}]))
    await shops.check(name)


OMITTING = [
    "Order(name=name)",
    "Order(**{'name': name})",
    "self._make(name)",
    "make(name)",
    "PARTIAL()",
    "Factory.create()",
    "FACTORY.new()",
    "make_late(name)",
    "app.models.Order(name=name)",
    "type(self.orders[0])(name=name)",
    "self.orders[0].__class__(name=name)",
    "globals()['Order'](name=name)",
    "MAKERS['order'](name=name)",
    "[Order(name=each) for each in name][0]",
    "Order(name=make_fully(name).name)",
    "isinstance(name, str) and convert({'name': name}, Order)",
    "convert([{'name': name}], ORDERS)[0]",
    "Order(name=name, currency='EUR') if count else Order(name=name)",
]
PASSING = [
    "Order(name=name, currency='EUR')",
    "Order(name=str(name), currency=name if count else str(count))",
    "make_fully(name)",
    "make_fully(digits())",
    "make_fully(type(name) is str)",
    "dataclasses.replace(make_fully(name))",
    "Order(name=type(self).__name__, currency=self.__class__.__name__)",
    "Order(name=name, currency='EUR' if isinstance(name, Order) else 'CHF')",
    "Order(name=name) if self.context.version != 1 else Order(name=name, currency='EUR')",
]


@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
@pytest.mark.parametrize("expression", OMITTING + PASSING)
def test_search_tells_a_passed_field_from_an_omitted_one(kind, expression):
    machine = building(expression, order(kind, CURRENCY))[1]
    (record_type,) = machine.__annotations__["orders"].__args__
    passed = omissions([machine.build], Scope(machine, [record_type]))[record_type]
    assert ("currency" in passed) == (expression in PASSING)


@pytest.mark.parametrize("kind", ["dataclass", "struct"])
@pytest.mark.parametrize(("arguments", "expected"), [("name", 1), ("name, 'EUR'", 2)])
def test_search_counts_positional_arguments(kind, arguments, expected):
    machine = building(f"Order({arguments})", order(kind, CURRENCY))[1]
    (record_type,) = machine.__annotations__["orders"].__args__
    assert omissions([machine.build], Scope(machine))[record_type] == {
        *["name", "currency"][:expected]
    }


UNITS = """
import types
def unit(code=<'EUR'¦'USD'¦'USD'>, digits=2): return code
def joined(*parts, code='EUR'): return code
class Base:
    def label(self, code='EUR', digits=2): return code
class Derived(Base):
    def again(self): return super().label('CHF')
pricing = types.ModuleType("pricing")
pricing.unit, pricing.Base = unit, Base
LABELS = Base()
"""


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("unit()", set()),
        ("unit('CHF')", {"code"}),
        ("pricing.unit()", set()),
        ("pricing.unit('CHF')", {"code"}),
        ("pricing.unit(digits=3)", {"digits"}),
        ("joined('a', 'b', 'c')", set()),
        ("joined('a', 'b', code='CHF')", {"code"}),
        ("LABELS.label()", {"self"}),
        ("LABELS.label('CHF')", {"self", "code"}),
        ("Base().label('CHF')", {"self", "code"}),
        ("Derived().again()", {"self", "code"}),
        ("Base.label(LABELS)", {"self"}),
        ("Derived.label(LABELS, 'CHF')", {"self", "code"}),
        ("pricing.Base.label(LABELS)", {"self"}),
    ],
)
def test_search_counts_the_arguments_of_a_helper(expression, expected):
    machine = building(expression, ORDER + UNITS)[1]
    passed = omissions([machine.build], Scope(machine))
    helpers = [each for each in passed if each.__name__ in ("unit", "joined", "label")]
    assert [passed[each] for each in helpers] == [expected]


def test_search_counts_no_receiver_for_a_record_of_a_module():
    machine = building("app.models.Order(name)")[1]
    (record_type,) = machine.__annotations__["orders"].__args__
    assert omissions([machine.build], Scope(machine))[record_type] == {"name"}


def test_search_counts_no_receiver_for_a_record_that_is_an_attribute_of_a_class():
    source = ORDER + "class Kinds:\n    Order = Order\nKINDS = Kinds()\n"
    machine = building("KINDS.Order(name)", source)[1]
    (record_type,) = machine.__annotations__["orders"].__args__
    assert omissions([machine.build], Scope(machine))[record_type] == {"name"}


@pytest.mark.parametrize(
    ("kind", "expression"),
    [("dataclass", "convert(name, Order)"), ("model", "Order(name=name, payer={})")],
)
def test_nested_record_that_other_code_may_build_is_no_direct_call(kind, expression):
    machine = building(expression, record(kind, "Payer", CURRENCY) + order(kind, "payer: Payer"))[1]
    records = record_types_in(machine.__annotations__["orders"])
    scope = Scope(machine, records)
    assert omissions([machine.build], scope)[records[1]] == set()
    assert records[1] not in omissions([machine.build], scope, only_direct=True)


NESTED = record("model", "Payer", CURRENCY)
HARMFUL = {
    "stored": ("Order(name)", ORDER, "Order.currency"),
    "temporary": (
        "Order(Fee().currency)",
        record("struct", "Fee", CURRENCY) + order("struct"),
        "Fee.currency",
    ),
    "from plain data": (
        "Order(name=name, payer={})",
        NESTED + order("model", "payer: Payer"),
        "Payer.currency",
    ),
    "through a factory": (
        "Order(name)",
        NESTED + order("dataclass", "payer: Payer = made(Payer)"),
        "Order.payer",
    ),
    "computed": (
        "Order(name)",
        order("struct", "fee: int = made(lambda: setting(<1¦2¦2>))"),
        "Order.fee",
    ),
    "in a computed record": (
        "Order(name)",
        NESTED + order("struct", "payer: Payer = made(lambda: Payer())"),
        "Order.payer",
    ),
    "by a factory's class method": (
        "Order(name)",
        record("struct", "Fee", "n: int", "@classmethod", "def low(cls): return cls(<1¦2¦2>)")
        + order("struct", "fee: Fee = made(lambda: Fee.low())"),
        "Order.fee",
    ),
    "in a pydantic dataclass": (
        "Order(name, {})",
        record("validated", "Payer", CURRENCY) + order("validated", "payer: Payer | None = None"),
        "Payer.currency",
    ),
    "by a class method": (
        "Order(name, 'CHF').blank()",
        order("dataclass", CURRENCY, "@classmethod", "def blank(cls): return cls('')"),
        "Order.currency",
    ),
    "by an operator": (
        "-Order(name, 'CHF')",
        order("dataclass", CURRENCY, "def __neg__(self): return Order('')"),
        "Order.currency",
    ),
    "by a decoder": (
        "DECODER.validate_python({'name': name})",
        order("model", CURRENCY) + "DECODER = pydantic.TypeAdapter(Order)\n",
        "Order.currency",
    ),
    "by an instance of a model": (
        "Order(name=name, currency='CHF').model_validate({'name': name})",
        order("model", CURRENCY),
        "Order.currency",
    ),
    "by a helper's parameter": (
        "Order(name, unit())",
        order("struct", "currency: str") + "def unit(code=<'EUR'¦'USD'¦'USD'>): return code\n",
        "unit.code",
    ),
    "by a parameter of a module's helper": (
        "Order(name, pricing.unit())",
        order("struct", "currency: str") + UNITS,
        "unit.code",
    ),
}


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("edit", HARMFUL)
def test_only_voter_refuses_a_changed_default_until_it_has_a_snapshot(edit):
    async def scenario(shops):
        await build(shops, "a")
        for _ in range(2):
            with pytest.raises(ReplayError, match=REFUSAL.replace(r"Order\.currency", named)):
                await shops.restart("a", versions[2])
        await shops.restart("a", versions[1])
        await shops.check("a")
        await shops.close("a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    expression, source, named = HARMFUL[edit]
    versions = building(expression, source)
    Shops("a", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("expression", [PASSING[0], PASSING[-1]])
def test_only_voter_accepts_a_method_that_passes_the_old_value(expression):
    async def scenario(shops):
        await build(shops, "a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    versions = building(expression)
    Shops("a", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_only_voter_accepts_a_nested_default_that_the_method_and_the_factory_pass():
    async def scenario(shops):
        await build(shops, "a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    factory = "<Payer¦lambda: Payer('USD')¦lambda: Payer('USD')>"
    source = record("dataclass", "Payer", CURRENCY)
    source += order("dataclass", f"payer: Payer = made({factory})")
    passing = "Order(name, Payer('EUR'))"
    versions = building(f"<Order(name)¦{passing}¦{passing}>", source)
    Shops("a", versions[1]).run(scenario)


def test_search_finds_the_record_that_a_defaultdict_builds():
    source = "from collections import defaultdict\n" + NESTED
    source += order("dataclass", "payers: defaultdict[str, Payer]")
    machine = building("self.orders[0].payers[name]", source)[1]
    records = record_types_in(machine.__annotations__["orders"])
    assert omissions([machine.build], Scope(machine, records)) == {records[1]: set()}


def test_search_knows_that_a_copy_uses_no_default_of_a_parameter():
    machine = building("dataclasses.replace(self.orders[0])")[1]
    (kind,) = record_types_in(machine.__annotations__["orders"])
    assert kind not in omissions([machine.build], Scope(machine, [kind]))


def test_search_knows_that_a_copy_resets_a_field_which_is_no_parameter():
    source = order("dataclass", "currency: str = dataclasses.field(default='EUR', init=False)")
    machine = building("dataclasses.replace(self.orders[0])", source)[1]
    (kind,) = record_types_in(machine.__annotations__["orders"])
    assert omissions([machine.build], Scope(machine, [kind]))[kind] == {"name"}


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("default", ["Payer(1)", "made(lambda: Payer(1))"])
@pytest.mark.parametrize("added", ["is_new: bool = False", "def label(self): pass"])
def test_only_voter_accepts_an_addition_to_the_record_of_a_default(default, added):
    async def scenario(shops):
        await build(shops, "a")
        await shops.restart("a", versions[2])
        await shops.check("a")

    source = record("frozen", "Payer", "id: int = 0", f"<pass¦{added}¦{added}>")
    versions = building(source=source + order("dataclass", f"payer: Payer = {default}"))
    Shops("a", versions[1]).run(scenario)


def test_small_state_is_accepted_if_its_checkpoint_shows_no_difference():
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(2)
        await shops.restart("a", versions[2])
        await shops.check("a")

    versions = building(OMITTING[-1])
    Shops("a", versions[1]).run(scenario)


def test_refusal_of_a_small_state_names_the_field():
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(2)
        with pytest.raises(ReplayError, match=REFUSAL):
            await shops.restart("a", versions[2])

    versions = building()
    Shops("a", versions[1]).run(scenario)


@pytest.mark.slow
def test_three_thousand_orders_keep_their_currency_in_a_deploy_with_kills():
    async def scenario(shops):
        await build(shops, "a", 2900)
        for name in "abc":
            await shops.on(name, Participant.snapshot)
        await build(shops, "a", 100)
        for name in "cba":
            await shops.restart(name, versions[2])
            await asyncio.sleep(3)
        for name in "abc":
            await shops.check(name)

    versions = building()
    Shops("abc", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
def test_members_that_are_all_killed_refuse_the_changed_default():
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(2)
        for process in shops.processes.values():
            process.crash(power_share=0)
        starts = [shops.restart(name, versions[2]) for name in "abc"]
        errors = await asyncio.gather(*starts, return_exceptions=True)
        assert ["Order.currency has changed" in str(error) for error in errors] == [True] * 3
        await asyncio.gather(*(shops.restart(name, versions[1]) for name in "abc"))
        await shops.check("b")

    versions = building()
    Shops("abc", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state", "unlogged_defaults")
@pytest.mark.parametrize("is_renamed", [False, True])
def test_mark_of_a_changed_default_outlasts_restarts_until_its_version_is_in_force(
    is_renamed, digests
):
    async def scenario(shops):
        for _ in range(3):
            await shops.restart("c", versions[2])
            await asyncio.sleep(3)
        await build(shops, "a")
        await asyncio.sleep(3)
        await shops.check("c")
        assert shops.processes["c"].member.status().divergences == 1
        for name in "ba":
            await shops.close(name)
            await shops.restart(name, versions[2])
        await asyncio.sleep(30)
        digests.clear()
        await shops.restart("c", versions[2])
        await asyncio.sleep(30)
        await shops.check("c")
        assert not digests

    renamed = record("dataclass", "<Old¦New¦New>", "name: str", CURRENCY) + "Order = <Old¦New¦New>"
    versions = building(source=renamed if is_renamed else ORDER)
    Shops("abc", versions[1]).run(scenario)


@pytest.mark.usefixtures("large_state")
@pytest.mark.parametrize("first", [1, 2])
def test_backup_with_logged_calls_refuses_another_default(first):
    async def scenario(shops):
        await build(shops, "a")
        await asyncio.sleep(3)
        shops.restore("r", await shops.backup("a"), other)
        with pytest.raises(ReplayError, match=REFUSAL):
            await shops.restart("r", other)
        await shops.restart("r", versions[first])
        await shops.check("r")

    versions = building()
    other = building(source=ORDER.replace("USD", "CHF"))[2]
    Shops("a", versions[first]).run(scenario)


@pytest.mark.usefixtures("large_state", "unlogged_defaults")
@pytest.mark.parametrize("name", ["c", "d"], ids=["catches up", "joins"])
def test_reads_of_a_changed_class_wait_for_a_slow_comparison(name, monkeypatch):
    async def scenario(shops):
        await shops.on("a", Participant.snapshot)
        await shops.close("c")
        await build(shops, "a")
        is_slow.set()
        await shops.restart("c", versions[2 if name == "c" else 1])
        if name == "d":
            shops.add_host("d", versions[2])
            await shops.on("d", Participant.start)
            await shops.on("d", methodcaller("join", "a", learner=True))
        with pytest.raises(ReadFailedError):
            await shops.check(name)
        is_slow.clear()
        await shops.check(name)

    is_slow, respond = asyncio.Event(), StateComparison.on_request
    monkeypatch.setattr(
        StateComparison, "on_request", lambda *args: is_slow.is_set() or respond(*args)
    )
    versions = building()
    Shops("abc", versions[1]).run(scenario)


def test_search_does_not_enter_other_packages():
    def method(self):
        return pytest.main([])

    assert list(omissions([method], Scope(building()[1]))) == [pytest.main]


def test_search_ends_after_its_limit_of_objects():
    def linked(previous):
        return lambda: previous()

    last = print
    for _ in range(MAX_OBJECTS + 100):
        last = linked(last)
    assert len(omissions([last], Scope(building()[1]))) == MAX_OBJECTS + 1

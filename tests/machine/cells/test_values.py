"""A value comes back exactly, or its call fails and names the attribute."""

import threading
from datetime import UTC, datetime

import freezegun
import pytest

from clusterconsensus import Machine, SettingsError, Table
from clusterconsensus.machine.cells.engine import Engine
from clusterconsensus.machine.cells.stored.trees import FIRST_CLASS_TAG
from clusterconsensus.machine.cells.values.built_ins import BUILT_INS
from clusterconsensus.machine.cells.values.plain_writer import PlainWriter
from tests.machine.cells.kit import Members, check_invariants, class_of, copy_of, module_of
from tests.machine.declared_types import declared, random_form, shown, single_forms, wreck
from tests.support.searches import how_many

FORMS = [*single_forms(), *map(random_form, range(how_many(10, 400)))]


@pytest.mark.search
@pytest.mark.parametrize("form", FORMS, ids=" > ".join)
def test_declared_type_survives_a_failed_call_a_follower_and_a_snapshot(form):
    annotation, make = declared(form)

    class Depot(Machine):
        stock: Table[str, annotation] = {}  # noqa: RUF012
        latest: annotation = make(3, False)

        def fill(self, order: bool) -> None:
            self.stock["a"] = make(1, order)
            self.latest = make(1, order)

        def fail(self) -> None:
            wreck(self.stock["a"])
            wreck(self.latest)
            raise ZeroDivisionError

    members = Members(Depot)
    members.call("fill", False)
    members.call("fill", True)
    assert members.last.writes == b""
    with pytest.raises(ZeroDivisionError):
        members.call("fail")
    for engine in (*members.all, copy_of(members.follower)):
        seen = engine.read(lambda depot: [shown(depot.stock["a"]), shown(depot.latest)])
        assert seen == [shown(make(1, False))] * 2


DECLARATIONS = """
import fractions, http, ipaddress, re, threading
from array import array
from datetime import time, timedelta, timezone
from functools import cached_property
from zoneinfo import ZoneInfo

class Level(StrEnum):
    LOW = auto()

@dataclass
class Order:
    item: str
    count: float = 1
    note: str | None = None
    legacy: str = None
    inherited: int = field(init=False, default=5)

@dataclass
class RushOrder(Order):
    pass

@dataclass
class Derived:
    count: int
    def __post_init__(self):
        self.count += 1
        self.double = 2 * self.count

class Hooked(Struct, frozen=True):
    count: int
    def __post_init__(self):
        msgspec.structs.force_setattr(self, "count", self.count + 1)

@attrs.frozen
class Cached:
    count: int
    @cached_property
    def double(self):
        return 2 * self.count

class Model(BaseModel, extra="allow"):
    count: int = 0
    secret: pydantic.SecretStr | None = None
    url: pydantic.HttpUrl | None = None
    database: pydantic.PostgresDsn | None = None
    size: pydantic.ByteSize | None = None
    _seen: list[int] = []
    @pydantic.field_validator("count")
    @classmethod
    def add_one(cls, count):
        return count + 1

class Seat(NamedTuple):
    row: int

class Patch(TypedDict):
    status: str
    note: NotRequired[str | None]

@dataclass(frozen=True)
class Entry:
    previous: Entry | None

@dataclass(eq=False)
class Token:
    pass
"""
ATTRIBUTES = """
value: Any = None
name: str = ""
total: float = 0
orders: Table[Any, Order] = {}
patches: list[Patch] = []
declared: tuple[Derived, Hooked, Cached, Model, Seat, Entry, Token] | None = None
"""
App = class_of(ATTRIBUTES, DECLARATIONS)


@pytest.fixture
def members():
    made = Members(App)
    made.run("pass")
    return made


EXACT = [
    "[0, 0.0, -0.0, False, 2**64, -(2**90), float('inf'), '\\ud800', b'', bytearray(1)]",
    "[(), [], set(), frozenset(), {}, frozendict(), deque([1], 3), OrderedDict(b=1, a=2)]",
    "[Counter(a=0, b=-1), defaultdict(list, a=[]), {1: 1, (2, 'a'): 2, None: 3}]",
    "[datetime(1, 1, 1), datetime(2030, 1, 1, tzinfo=UTC, fold=1), date.max, timedelta(-1, 1, 1)]",
    "datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo('Europe/Berlin'), fold=1)",
    "[time(8, tzinfo=timezone(timedelta(hours=1), 'here')), time(8, tzinfo=UTC), time(8)]",
    "[Decimal('1.50'), Decimal('NaN'), UUID(int=7), 1j, fractions.Fraction(1, 3)]",
    "[ipaddress.ip_interface('10.0.0.1/8'), re.compile('a', re.I), msgspec.UNSET]",
    "[http.HTTPStatus.OK, Seat(1), Order('tea', 0)]",
    "[Hooked(1), Derived(1), vars(Derived(1))]",
    "Model(count=1, url='https://a.test', database='postgres://a,b/c', size='1kB', more=[1])",
]


@pytest.mark.parametrize("source", EXACT)
def test_value_keeps_its_exact_types_and_runs_no_hook(members, source):
    expected = members.run(f"self.value = {source}; result = repr(self.value)")
    assert members.shown("value") == expected
    members.run("repr(self.value)")
    assert members.last.writes == b""


def test_model_keeps_its_unset_fields_secrets_and_private_attributes(members):
    members.run("self.value = Model(secret='a', more=1); self.value._seen.append(2)")
    code = "model = self.value; result = [sorted(model.model_fields_set), model._seen]"
    assert members.run(code) == [["more", "secret"], [2]]
    assert members.run("result = self.value.secret.get_secret_value()") == "a"


def test_attribute_from_post_init_is_kept_and_a_cached_property_is_no_write(members):
    members.run("self.value = [Derived(1), Cached(2)]")
    assert members.run("result = [each.double for each in self.value]") == [4, 4]
    assert members.last.writes == b""


def test_factory_of_a_defaultdict_keeps_its_result(members):
    members.run("self.value = defaultdict(lambda: Order('tea'))")
    assert members.run("result = self.value[1].item, self.value[1] is self.value[2]") == [
        "tea",
        False,
    ]


def test_zone_of_another_library_becomes_its_offset(members):
    members.run(
        "self.value = pydantic.TypeAdapter(datetime).validate_python('2030-01-01T00:00+02:00')"
    )
    assert members.run("result = self.value.isoformat()") == "2030-01-01T00:00:00+02:00"


@pytest.mark.slow
def test_time_of_freezegun_is_stored_as_a_datetime(members):
    with freezegun.freeze_time("2030-01-01"):
        members.run("import datetime as module; self.value = module.datetime.now(UTC)")
    stored = members.follower.state.value
    assert (type(stored), stored) == (datetime, datetime(2030, 1, 1, tzinfo=UTC))


def test_integer_in_a_float_attribute_becomes_a_float(members):
    members.run("self.total = 3")
    assert members.shown("total") == "3.0"


@pytest.mark.essential
def test_chain_of_any_length_is_stored_and_freed(members):
    members.run("for _ in range(2000): self.value = Entry(self.value)")
    count = "entry, result = self.value, 0\nwhile entry: entry, result = entry.previous, result + 1"
    members.master = members.all[0] = copy_of(members.follower)
    assert members.run(count) == 2000
    members.run("self.value = None")
    check_invariants(members.follower)


UNSTORABLE = {
    "self.orders[1] = RushOrder('tea')": "App.orders cannot be stored: .* subclass of Order",
    "self.value = [threading.Lock()]": "App.value cannot be stored: it holds a lock",
    "self.value = type('Text', (str,), {})()": "App.value .* subclass of str",
    "self.value = Order('a'); self.value.lock = threading.Lock()": "App.value .* lock",
    "self.value = [self.orders]": "App.value .* cannot be part of another value",
    "self.value = defaultdict(uuid4)": "App.value .* always return the same value",
    "for _ in range(200): self.value = (self.value,)": "App.value .* limit of 120 levels",
    "self.orders[Token()] = Order('a')": "App.orders cannot be stored: the key Token",
    "self.orders[float('nan')] = Order('a')": "App.orders cannot be stored: the key nan",
    "self.value = self.orders = {}": "orders cannot share its dict",
    "self.orders = {}; self.value = [self.orders]": "orders cannot share its dict",
    "self.other = 1": "App.other is not annotated",
    "self.total; del self.total": "App.total belongs to the state",
    "self.orders[1] = Order(None)": "App.orders cannot be stored: Order.item must not be None",
    "self.value = (Seat(None),) * 100": "App.value cannot be stored: Seat.row must not be None",
    "self.value = Model(); self.value.count = None": "App.value .* Model.count must not be None",
    "self.patches.append({'status': None})": "App.patches .* Patch.status must not be None",
    "self.name = None": "App.name must not be None",
}


@pytest.mark.essential
@pytest.mark.parametrize("code", UNSTORABLE)
def test_value_that_cannot_be_stored_fails_its_call_without_writes(members, code):
    with pytest.raises(TypeError, match=UNSTORABLE[code]):
        members.run(f"self.patches.append({{'status': 'new'}})\n{code}")
    assert members.last.writes == b""


@pytest.mark.essential
@pytest.mark.parametrize("code", UNSTORABLE)
def test_value_that_cannot_be_stored_fails_a_direct_call_too(code):
    app = App()
    with pytest.raises(TypeError, match=UNSTORABLE[code]):
        app.run(f"self.patches.append({{'status': 'new'}})\n{code}")
    assert vars(app) == vars(App())


def test_direct_call_can_copy_a_none_that_the_test_has_stored():
    app = App()
    app.run("self.orders[1] = Order('tea')")
    app.orders[1].item = None
    app.run("self.orders[2] = replace(self.orders[1], count=2); self.orders[1].count = 3")
    assert [(each.item, each.count) for each in app.orders.values()] == [(None, 3), (None, 2)]
    with pytest.raises(TypeError, match=r"Order\.count must not be None"):
        app.run("self.orders[1].count = None")


def test_direct_call_checks_its_arguments_but_no_older_immutable_value(monkeypatch):
    module = module_of("""
        @dataclass(frozen=True)
        class Sale:
            number: int

        class Shop(Machine):
            sales: list[Sale] = [Sale(n) for n in range(100)]
            rows: Table[int, list[Sale]] = {n: [Sale(n)] for n in range(100)}

            def add(self, sales: list[Sale]) -> None:
                self.sales += sales
                self.rows[0] = sales
    """)
    shop = module.Shop()
    with pytest.raises(TypeError, match=r"Sale\.number must not be None"):
        shop.add([module.Sale(None)])
    visited = []
    monkeypatch.setattr(PlainWriter, "tree", lambda _, value: visited.append(value))
    shop.add([module.Sale(-1)])
    assert set(visited) == {module.Sale(-1)}


@pytest.mark.parametrize("value", ["RushOrder('tea')", "Order(None)"])
@pytest.mark.parametrize("end", ["pass", "1 / 0"])
def test_class_that_is_not_atomic_keeps_no_writes_of_such_a_call(value, end):
    attributes = "total: int = 0\norders: list[Order] = []"
    members = Members(class_of(attributes, DECLARATIONS, "atomic_since=None"))
    with pytest.raises(TypeError, match=r"App\.orders cannot be stored"):
        members.run(f"self.total = 1; self.orders.append({value}); {end}")
    assert (members.shown("total"), members.shown("orders")) == ("0", "[]")


def test_none_is_allowed_by_the_annotation_or_as_the_default(members):
    members.run("self.orders[1] = Order('tea', note=None, legacy=None)")
    members.run("self.patches.append({'status': 'a', 'note': None})")


@pytest.mark.essential
def test_stored_none_can_be_copied_but_permits_no_other():
    members = Members(
        class_of(ATTRIBUTES, DECLARATIONS.replace("item: str\n", "item: str | None\n"))
    )
    members.run("self.orders[1] = Order(None)")
    members.master = members.all[0] = copy_of(members.master, App)  # as a member that returns
    members.run("self.orders[2] = replace(self.orders[1], count=2); self.orders[1].count = 3")
    with pytest.raises(TypeError, match=r"Order\.count must not be None"):
        members.run("self.orders[1].count = None")


def test_shared_record_that_the_call_drops_need_not_be_storable(members):
    members.run("self.orders[1] = self.orders[2] = Order('tea')")
    with pytest.raises(TypeError, match=r"App\.orders cannot be stored"):
        members.run("self.orders.pop(1).item = threading.Lock()")
    members.run("self.orders.pop(1).item = self.orders.pop(2).item = threading.Lock()")
    check_invariants(members.follower)


def test_initial_value_that_cannot_be_stored_refuses_the_start():
    machine = App()
    machine.value = threading.Lock()
    with pytest.raises(SettingsError, match=r"App\.value cannot be stored"):
        Engine(machine)


def test_change_of_a_container_without_an_annotation_fails_and_is_undone():
    members = Members(class_of("orders = []\ntotal: int = 0"))
    with pytest.raises(TypeError, match=r"App\.orders was changed, but is not part of the state"):
        members.run("self.orders.append(1)")
    assert members.run("result = self.orders") == []


def test_tags_of_built_in_types_precede_those_of_classes():
    assert max(tag for tag, _ in BUILT_INS.values()) < FIRST_CLASS_TAG

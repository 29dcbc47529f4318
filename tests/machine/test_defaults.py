"""The defaults of a call's arguments are computed once, by the member that receives it."""

import cProfile
import json
import math
import sys
import time
from collections import deque
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count
from typing import Annotated, Any, Generic, Literal, TypeVar
from unittest.mock import Mock
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.codec.models import encode_field
from clusterconsensus.machine import screen
from clusterconsensus.machine.defaults import computed as defaults
from clusterconsensus.machine.defaults import sameness
from clusterconsensus.machine.methods.unset_fields import UNSET_KEY
from tests.machine.defaults import CODEC, logged, taking
from tests.machine.helpers import NOW
from tests.participant.helpers import STEADY, cluster, run

T = TypeVar("T")
APPLE = {"item": "apple"}


@dataclass(frozen=True)
class Order:
    item: str
    id: UUID = field(default_factory=uuid4)


@dataclass
class Basket:
    first: Order = field(default_factory=lambda: Order("bag"))
    others: list[Order] = field(default_factory=list)


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class Late:
    item: str
    id: str = ""

    def __post_init__(self):
        self.id = self.id or uuid4().hex


class Buy(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    order_id: UUID = msgspec.field(default_factory=uuid4)


class Sell(msgspec.Struct, tag=True):
    price: int = 0


class Row(msgspec.Struct, array_like=True, tag=True):
    item: str
    note: str | None = None
    id: UUID = msgspec.field(default_factory=uuid4)


@attrs.define
class Attributed:
    item: str
    id: str = attrs.Factory(lambda: uuid4().hex)


class Model(pydantic.BaseModel):
    kind: Literal["model"] = "model"
    item: str
    id: UUID = pydantic.Field(default_factory=uuid4, alias="orderId")
    slug: str = pydantic.Field(default_factory=lambda data: data["item"] + uuid4().hex)

    @pydantic.field_validator("item")
    @classmethod
    def exclaim(cls, item):
        return item + "!"


class Other(pydantic.BaseModel):
    kind: Literal["other"]


class Either(pydantic.BaseModel):
    held: Annotated[Model | Other, pydantic.Field(discriminator="kind")]


class Parsed(pydantic.BaseModel):
    orders: Annotated[
        list[Order], pydantic.BeforeValidator(lambda given: [APPLE] if given == "apple" else given)
    ]


def arrived(annotation, plain):
    machine = taking(annotation)
    return machine.apply(logged(machine, [plain]), NOW)[0]


@pytest.mark.parametrize(
    ("annotation", "plain"),
    [
        (Order, APPLE),
        (Order | None, APPLE),
        (list[Order], [APPLE, APPLE]),
        (set[Order], [APPLE, APPLE]),
        (deque[Order], [APPLE]),
        (dict[int, tuple[str, Order]], {1: ["a", APPLE]}),
        (Basket, {"others": [APPLE]}),
        (Box[Order], {"content": APPLE}),
        (Late, APPLE),
        (Buy | Sell, {"type": "Buy"}),
        (Row, ["Row", "apple"]),
        (Attributed, APPLE),
        (Model, APPLE),
        (pydantic.RootModel[list[Model]], [APPLE]),
        (Either, {"held": {"kind": "model", **APPLE}}),
        (Parsed, {"orders": "apple"}),
    ],
)
def test_logged_call_gives_every_member_the_same_arguments(annotation, plain):
    machine = taking(annotation)
    for args, named in (([plain], {}), ([], {"value": plain}), ([plain, plain], {"x": plain})):
        sent, change = ["take", args, named], logged(machine, args, named)
        assert (len(change[1]), change[2].keys() - {UNSET_KEY}) == (
            len(args),
            named.keys(),
        ) or annotation is Parsed
        assert encode_field(machine.apply(change, NOW)) == encode_field(machine.apply(change, NOW))
        assert encode_field(machine.apply(sent, NOW)) != encode_field(machine.apply(sent, NOW))


def test_date_and_default_computed_at_import_are_logged():
    @dataclass
    class Visit:
        day: date = field(default_factory=date.today)
        started: float = time.time()

    before = date.today().isoformat()
    [visit] = logged(taking(Visit), [{}])[1]
    assert visit["started"] == Visit.started
    assert before <= visit["day"] <= date.today().isoformat()


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize(
    "default", [1234.5, datetime(2030, 1, 1, 9), UUID(int=1), date(2030, 1, 1)]
)
def test_plain_default_is_logged_if_no_other_field_is_omitted(default, frozen):
    def imported(value):
        fields = [("item", str), ("value", type(default), value)]
        return taking(list[make_dataclass("Visit", fields, frozen=frozen)])

    change = logged(imported(default), [[APPLE, APPLE]])
    assert [each.value for each in imported(None).apply(change, NOW)[0]] == [default] * 2


@dataclass
class Stock:
    item: str
    count: int = 1
    tags: list[str] = field(default_factory=list)


@dataclass
class CheckedStock:
    item: str
    count: float = 1.0

    def __post_init__(self):
        assert self.count > 0


class StockStruct(msgspec.Struct):
    item: str
    count: int = 1


class StockModel(pydantic.BaseModel):
    item: str
    count: int = 1
    price: float = 1.5
    note: str | None = None
    tags: list[str] = []
    sizes: set[int] = pydantic.Field(default_factory=set[int])


class CheckedStockModel(StockModel):
    @pydantic.field_validator("item")
    @classmethod
    def shout(cls, item):
        return item.upper()

    @pydantic.model_validator(mode="after")
    def is_counted(self):
        assert self.count > 0
        return self


@dataclass(slots=True)
class DescribedStock:
    item: str
    count: int = 1
    text: str = "a long text"
    raw: bytes = b""
    is_new: bool = True
    tags: list[str] = field(default_factory=list[str])
    recent: deque[int] = field(default_factory=deque)

    def __post_init__(self):
        assert self.count > 0


CONSTANT_RECORDS = [Stock, StockStruct, StockModel, DescribedStock]
ROWS = [APPLE, APPLE | {"count": 5}] * 50


@pytest.mark.parametrize("kind", [*CONSTANT_RECORDS, CheckedStockModel])
def test_omitted_constants_are_not_logged_and_need_no_check_of_each_record(kind, monkeypatch):
    monkeypatch.delattr(defaults, "convert")
    monkeypatch.setattr(defaults._Filler, "adapt_record", None)
    assert logged(taking(list[kind]), [ROWS])[1] == [ROWS]


@pytest.mark.parametrize("kind", CONSTANT_RECORDS[:3])
def test_constants_are_checked_once_beside_a_field_that_is_logged(kind, monkeypatch):
    monkeypatch.setattr(defaults, "convert", convert := Mock(wraps=defaults.convert))
    [(order, rows)] = logged(taking(tuple[Order, list[kind]]), [[APPLE, ROWS]])[1]
    assert (order.keys(), rows) == ({"item", "id"}, ROWS)
    assert convert.call_count <= 4


def test_omitted_constants_are_not_logged_beside_an_id_of_the_same_record():
    fields = [("id", UUID, field(default_factory=uuid4))]
    [plain] = logged(taking(make_dataclass("Item", fields, bases=(DescribedStock,))), [APPLE])[1]
    assert plain.keys() == {"item", "id"}


@pytest.mark.parametrize("slots", [False, True])
def test_bytes_that_an_import_may_have_computed_are_logged(slots):
    kind = make_dataclass("Key", [("item", str), ("salt", bytes, b"drawn")], slots=slots)
    assert logged(taking(kind), [APPLE])[1] == [APPLE | {"salt": b"drawn"}]


def test_constant_float_of_a_dataclass_is_checked_once_for_all_records(monkeypatch):
    monkeypatch.setattr(defaults, "convert", convert := Mock(wraps=defaults.convert))
    [rows] = logged(taking(list[CheckedStock]), [ROWS])[1]
    assert rows == [{"count": 1} | row for row in ROWS]
    assert convert.call_count <= 3


def test_factory_is_logged_although_it_gives_the_constant_of_another_record():
    @dataclass
    class Drawn:
        count: int = field(default_factory=lambda: int("1"))

    [pair] = logged(taking(tuple[StockStruct, Drawn]), [[APPLE, {}]])[1]
    assert pair == [APPLE, {"count": 1}]


def test_factory_of_an_excluded_field_is_logged_beside_omitted_constants():
    class Secret(StockModel):
        id: UUID = pydantic.Field(default_factory=uuid4, exclude=True)

    assert logged(taking(Secret), [APPLE])[1][0].keys() == {"item", "id"}


def test_validated_default_that_varies_only_in_a_later_record_is_logged():
    class Visit(pydantic.BaseModel):
        is_new: bool
        day: date | None = pydantic.Field(None, validate_default=True)

        @pydantic.field_validator("day")
        @classmethod
        def stamp(cls, day, info):
            return day or (date.today() if info.data["is_new"] else None)

    [visits] = logged(taking(list[Visit]), [[{"is_new": False}, {"is_new": True}]])[1]
    assert ["day" in each for each in visits] == [False, True]


def test_hooks_are_observed_ever_more_rarely_and_a_clock_is_remembered(monkeypatch):
    @dataclass
    class Visit:
        year: float = 0

        def __post_init__(self):
            self.year = self.year or date.today().year

    monkeypatch.setattr(sys, "setprofile", switch := Mock(wraps=sys.setprofile))
    monkeypatch.setattr(sameness, "OBSERVATION_GROWTH", 2)
    [visits] = logged(taking(list[Visit]), [[{}] * 100])[1]
    assert all("year" in each for each in visits)
    assert 0 < switch.call_count < 20


@pytest.mark.parametrize("slots", [False, True])
@pytest.mark.parametrize(
    ("dump", "annotation", "default"),
    [
        (msgspec.json.encode, float, math.inf),
        (msgspec.json.encode, float | None, math.inf),
        (lambda value: json.dumps(value).encode(), datetime, datetime(2030, 1, 1, tzinfo=UTC)),
    ],
)
def test_constant_that_a_custom_codec_would_change_stays_omitted(dump, annotation, default, slots):
    machine = taking(make_dataclass("Limit", [("value", annotation, default)], slots=slots))
    codec, sent = Mock(encode_change=dump, decode_change=json.loads), dump(["take", [{}], {}])
    assert screen(machine, codec, sent) == sent


def test_each_record_of_a_call_gets_its_own_id():
    [rows] = logged(taking(list[Order]), [[APPLE] * 10])[1]
    assert len({row["id"] for row in rows}) == 10


def test_validator_runs_once_on_a_given_value():
    assert arrived(Model, APPLE).item == "apple!"


def test_partial_update_keeps_its_unset_fields():
    class Patch(pydantic.BaseModel):
        name: str | None = None
        tax: float = 10.5
        tags: list[str] = []
        id: UUID = pydantic.Field(default_factory=uuid4)

    assert arrived(Patch, {"name": "x"}).model_fields_set == {"name"}


def test_default_that_would_change_on_its_way_is_not_logged():
    @dataclass
    class Odd:
        weight: float = 1
        count: int = "none"
        pair: Any = (1, 2)
        recent: deque[int] = field(default_factory=lambda: deque([1], maxlen=3))
        nested: list[deque[int]] = field(default_factory=lambda: [deque(maxlen=3)])

    odd = arrived(Odd, {"unknown": 1})
    assert repr(odd) == repr(Odd())
    assert logged(taking(Odd), [{"unknown": 1}])[1] == [{"unknown": 1}]


@dataclass
class Invoice:
    lines: list[int]
    total: int = 0
    half: int = 0
    tags: list[str] = field(default_factory=list)
    day: date | None = None
    number: str = ""

    def __post_init__(self):
        self.total += sum(self.lines)
        self.half = self.total / 2
        self.tags.append("new")
        self.day = self.day or date.today()
        self.number = self.number or uuid4().hex


def test_derived_field_is_computed_once_beside_logged_ones():
    invoice = arrived(Invoice, {"lines": [1, 2]})
    assert (invoice.total, invoice.half, invoice.tags) == (3, 1.5, ["new"])
    [plain] = logged(taking(Invoice), [{"lines": [1, 2]}])[1]
    assert plain.keys() == {"lines", "day", "number"}


def complete(bill):
    bill.total += bill.price
    bill.id = f"bill-{bill.id}"
    bill.path += bill.id
    bill.due += timedelta(30)
    return bill


@pytest.mark.parametrize(
    ("base", "decorate", "declare"),
    [
        (object, dataclass, field),
        (object, attrs.define, lambda default_factory: attrs.Factory(default_factory)),
        (msgspec.Struct, lambda kind: kind, msgspec.field),
        (pydantic.BaseModel, lambda kind: kind, pydantic.Field),
    ],
    ids=["dataclass", "attrs", "struct", "model"],
)
def test_record_changes_the_result_of_a_factory_once(base, decorate, declare):
    @decorate
    class Bill(base):
        price: int
        path: str = "/"
        total: Decimal = declare(default_factory=Decimal)
        id: str = declare(default_factory=lambda: uuid4().hex)
        due: date = declare(default_factory=lambda: date(2030, 1, 1))

        __post_init__ = __attrs_post_init__ = complete
        check = pydantic.model_validator(mode="after")(complete)

    bill = arrived(Bill, {"price": 2})
    assert (bill.total, bill.due) == (2, date(2030, 1, 31))
    assert (bill.id.count("bill-"), bill.path) == (1, f"/{bill.id}")
    [plain] = logged(taking(Bill), [{"price": 2}])[1]
    assert plain.keys() == {"price", "total", "id", "due"}


def test_clock_is_logged_although_decoding_changes_its_type():
    @dataclass
    class Visit:
        began: float = field(default_factory=lambda: date.today().year)
        billed: Decimal = field(default_factory=lambda: date.today().year)
        seen: float = 0

        def __post_init__(self):
            self.seen = self.seen or date.today().year

    [plain] = logged(taking(Visit), [{}])[1]
    assert plain.keys() == {"began", "billed", "seen"}


def test_clock_is_logged_although_a_model_converts_it():
    class Receipt(pydantic.BaseModel, str_to_upper=True):
        day: datetime = pydantic.Field(default_factory=date.today)
        number: str = pydantic.Field(default_factory=lambda: f"r-{date.today()}")

    [plain] = logged(taking(Receipt), [{}])[1]
    assert plain.keys() == {"day", "number"}


def test_clock_that_its_field_refuses_makes_the_call_invalid():
    @dataclass
    class Receipt:
        day: datetime = field(default_factory=date.today)

    with pytest.raises(InvalidChangeError, match="day"):
        arrived(Receipt, {})


def test_id_that_is_added_to_the_result_of_a_factory_is_logged_beside_a_derived_field():
    @dataclass
    class Letter:
        pages: int = 0
        headers: dict[str, str] = field(default_factory=APPLE.copy)

        def __post_init__(self):
            self.pages += 1
            self.headers.setdefault("id", uuid4().hex)

    assert arrived(Letter, {}).pages == 1


def test_default_record_that_decoding_would_change_stays_omitted():
    @dataclass
    class Sum:
        total: int = 0

        def __post_init__(self):
            self.total += 2

    @dataclass
    class Report:
        sum: Sum = field(default_factory=Sum)
        id: UUID = field(default_factory=uuid4)

    assert arrived(Report, {}).sum.total == 2


def test_result_of_a_factory_that_a_caller_must_not_send_is_accepted():
    class Tip(pydantic.BaseModel):
        amount: Decimal = pydantic.Field(default_factory=Decimal, gt=0)
        id: UUID = pydantic.Field(default_factory=uuid4)

    assert arrived(Tip, {}).amount == 0


@pytest.mark.parametrize("plain", [{}, []])
def test_default_that_a_caller_must_not_send_is_accepted(plain):
    class Page(msgspec.Struct, array_like=plain == []):
        after: str | None = None
        size: int = 10
        limit: Annotated[int, msgspec.Meta(ge=1)] = -1

    assert arrived(Page, plain) == Page()


def test_derived_field_that_excludes_a_given_one_is_accepted():
    class Price(pydantic.BaseModel):
        euros: int | None = None
        cents: int | None = None

        @pydantic.model_validator(mode="after")
        def in_cents(self):
            assert not (self.euros and self.cents)
            self.cents = self.cents or 100 * self.euros
            return self

    assert arrived(Price, {"euros": 2}).cents == 200


def test_field_that_is_overwritten_at_random_is_refused():
    @dataclass
    class Stamped:
        id: str = ""

        def __post_init__(self):
            self.id = uuid4().hex

    with pytest.raises(InvalidChangeError, match="would differ on each member"):
        arrived(Stamped, {})


def test_id_of_a_hook_is_logged_with_the_given_field_that_it_changes():
    @dataclass
    class Sale:
        price: int
        id: str = ""

        def __post_init__(self):
            if not self.id:
                self.id, self.price = uuid4().hex, self.price - 1

    assert arrived(Sale, {"price": 10}).price == 9


def test_record_that_a_validator_builds_is_refused_if_logging_it_would_change_it():
    class Wrapped(pydantic.BaseModel):
        held: Annotated[
            Model, pydantic.BeforeValidator(lambda given: APPLE if given == "apple" else given)
        ]
        code: Annotated[str, pydantic.AfterValidator(lambda code: code + "!")]

    with pytest.raises(InvalidChangeError, match="would differ on each member"):
        arrived(Wrapped, {"held": "apple", "code": "a"})


def test_partial_update_keeps_the_unset_fields_of_a_default_model():
    class Options(pydantic.BaseModel):
        size: int = 10

    class Patch(pydantic.BaseModel):
        options: Options = pydantic.Field(default_factory=Options)

    assert arrived(Patch, {}).options.model_fields_set == set()


def test_profiler_of_the_application_changes_nothing():
    class Receipt(pydantic.BaseModel):
        day: datetime = pydantic.Field(default_factory=date.today)
        rate: Any = pydantic.Field(default_factory=lambda: Decimal("1.5"))

    with cProfile.Profile():
        profiler = sys.getprofile()
        [plain] = logged(taking(Receipt), [{}])[1]
        assert sys.getprofile() is profiler
    assert plain.keys() == {"day"}


def test_clock_is_logged_if_its_factory_takes_the_other_fields():
    class Loan(pydantic.BaseModel):
        days: int
        id: UUID = pydantic.Field(default_factory=uuid4)
        code: str = pydantic.Field(default_factory=lambda data: f"{data['id']}-{date.today()}")
        due: datetime = pydantic.Field(
            default_factory=lambda data: date.today() + timedelta(data["days"])
        )

    [plain] = logged(taking(Loan), [{"days": 1}])[1]
    assert plain.keys() == {"days", "id", "code", "due"}
    assert plain["code"].startswith(plain["id"])


def test_clock_is_logged_if_a_hook_uses_it_only_for_a_later_record():
    @dataclass
    class Visit:
        is_new: bool
        year: float | None = None

        def __post_init__(self):
            self.year = self.year or (date.today().year if self.is_new else 1)

    [visits] = logged(taking(list[Visit]), [[{"is_new": False}, {"is_new": True}]])[1]
    assert ["year" in each for each in visits] == [False, True]


@pytest.mark.parametrize("hold", [lambda record: record, lambda _: count(), lambda _: object()])
@pytest.mark.usefixtures("without_collections")
def test_ids_are_logged_beside_an_object_that_cannot_be_encoded(hold):
    @dataclass
    class Holder:
        held: Any = None
        id: UUID = field(default_factory=uuid4)

        def __post_init__(self):
            self.held = hold(self)

    [plain] = logged(taking(Holder), [{}])[1]
    assert plain.keys() == {"id"}


@pytest.mark.parametrize("is_model", [False, True])
def test_derived_field_stays_omitted_if_another_attribute_depends_on_that(is_model):
    def derive(self):
        self._is_derived = self.slug is None
        self.slug = self.slug or "slug"
        return self

    class Page(pydantic.BaseModel if is_model else object):
        slug: str | None = None

        __post_init__ = derive
        check = pydantic.model_validator(mode="after")(derive)

    assert arrived(Page if is_model else dataclass(Page), {})._is_derived


@dataclass
class Bids(Generic[T]):
    bids: list[T]
    best: T | None = None

    def __post_init__(self):
        self.best = self.best or max(self.bids)


@dataclass
class Auction(Generic[T]):
    rounds: list[Bids[tuple[T, str]]]


def test_hook_of_a_generic_record_sees_the_types_of_its_arguments():
    assert arrived(Bids[Decimal], {"bids": ["9", "10"]}).best == 10
    auction = arrived(Auction[Decimal], {"rounds": [{"bids": [["9", "a"], ["10", "b"]]}]})
    assert auction.rounds[0].best == (10, "b")


def test_deprecated_field_is_logged_without_a_warning():
    class Old(pydantic.BaseModel):
        id: UUID = pydantic.Field(default_factory=uuid4, deprecated=True)

    [plain] = logged(taking(Old), [{}])[1]
    assert plain.keys() == {"id"}


def test_complete_call_is_logged_as_it_is(monkeypatch):
    monkeypatch.delattr(defaults, "_Filler")
    data = CODEC.encode_change(["take", [], {"value": [{"id": str(uuid4()), **APPLE}]}])
    assert screen(taking(list[Order]), CODEC, data) is data


def shop():
    """Return a machine of a new class, as another process would import it."""

    class Shop(Machine):
        orders: list[Order] = []  # noqa: RUF012
        ids: list[UUID] = []  # noqa: RUF012

        def add(self, orders: dict[int, Order]) -> list[Order]:
            self.orders += orders.values()
            return list(orders.values())

        def mark(self, typed: UUID = uuid4(), untyped=uuid4()) -> None:  # noqa: B008
            self.ids += [typed, untyped]

    return Shop()


async def form(members):
    for name in "abc":
        await members.start(name, state=shop())
    await members["a"].init_master()
    for name in "bc":
        await members["a"].add_participant(members.member(name))


@pytest.mark.slow
def test_members_agree_and_apply_a_repeated_request_once(tmp_path):
    async def main():
        async with cluster(tmp_path) as members:
            await form(members)
            b, add = members["b"], ["add", [{1: APPLE}], {}]
            await b.call(type(b.state).add, {1: APPLE})
            await b.call(type(b.state).mark)
            await b.submit(add)
            await b.submit_all([add, add])
            session = await b.open_session("client")
            results = [await members[name].submit_in_session(session, 1, [add]) for name in "bbca"]
            assert results == [results[0]] * 4
            states = [await each.read(vars) for each in members.running.values()]
            assert states == [states[0]] * 3
            assert len({order.id for order in states[0]["orders"]}) == 5
            assert list(map(type, states[0]["ids"])) == [UUID, UUID]

    run(main())


def test_size_limit_applies_to_the_call_with_its_defaults(tmp_path):
    async def main():
        settings = msgspec.structs.replace(STEADY, max_change_bytes=4096)
        async with cluster(tmp_path, "a", settings=settings, state=shop()) as members:
            with pytest.raises(InvalidChangeError, match="with its defaults; max_change_bytes"):
                await members["a"].submit(["add", [dict.fromkeys(range(200), APPLE)], {}])

    run(main())

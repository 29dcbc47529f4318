"""The type of a parameter or result works, or the class is refused at its start."""

from collections import UserDict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from fractions import Fraction
from typing import Any, NotRequired, ReadOnly, TypedDict, Unpack
from uuid import UUID

import msgspec
import pytest

from clusterconsensus import InvalidChangeError, Machine, SettingsError, outbox, query
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine import call
from clusterconsensus.machine.base import check_machine
from clusterconsensus.machine.methods.outboxes import outboxes_of
from clusterconsensus.machine.methods.queries import bind_query
from clusterconsensus.runtime.change_encoder import ChangeEncoder, LevelTooLowError
from clusterconsensus.testing import with_context
from tests.machine.helpers import NOW, through

KEEP = sentinel("KEEP")
AT_LEVEL_10 = msgspec.structs.replace(NOW, level=10)


@dataclass
class Line:
    price: Decimal


@dataclass
class Order:
    id: str
    extra: dict[str, Any]


class Changes(TypedDict):
    title: ReadOnly[str]
    lines: ReadOnly[NotRequired[list[Line]]]


type Unpaid = dict[str, Line]


class Shop(Machine, atomic_since=1):
    unpaid: Unpaid = {}  # noqa: RUF012

    def bill(self, lines: Iterable[Line]) -> str:
        return repr(lines)

    def rename(self, name: str | KEEP | None = KEEP) -> str:
        return repr(name)

    def edit(self, *pair: *tuple[int, date], **changes: Unpack[Changes]) -> str:
        return repr((pair, changes))

    @query
    def echo(self, changes: list[Changes] | None) -> dict[str, Changes]:
        return {"first": changes[0]}

    def note(self, anything=None, *, details: dict | None = None, order: Order | None = None): ...

    @outbox("unpaid")
    def charged(self, key: str, line: Line, receipt: dict) -> None: ...


LINES = [Line(Decimal("9.90"))]


def test_records_of_an_iterable_are_converted_from_level_11():
    check_machine(Shop())
    assert through(Shop(), Shop.bill, LINES) == repr(LINES)
    assert Shop().apply(["bill", [[{"price": "1"}]], {}], AT_LEVEL_10) == "[{'price': '1'}]"


def test_parameter_may_have_a_sentinel_default():
    assert [through(Shop(), Shop.rename, *each) for each in ([], ["a"], [None])] == [
        *("KEEP", "'a'", "None")
    ]


def test_read_only_items_travel_like_others():
    changes = {"title": "urn", "lines": LINES}
    assert through(Shop(), Shop.echo, [changes]) == {"first": changes}
    with pytest.raises(InvalidChangeError, match="missing required field `title`"):
        through(Shop(), Shop.echo, [{}])


def test_unpacked_parameters_get_their_types():
    seen = through(Shop(), Shop.edit, 1, "2030-01-02", title="urn", lines=[{"price": "9.90"}])
    assert seen == repr(((1, date(2030, 1, 2)), {"title": "urn", "lines": LINES}))
    with pytest.raises(InvalidChangeError, match="unexpected keyword argument 'name'"):
        through(Shop(), Shop.edit, title="urn", name="vase")
    with pytest.raises(InvalidChangeError, match="missing required field `title`"):
        through(Shop(), Shop.edit)


def encoder_at(level):
    codec = MsgpackCodec()
    codec.be_quiet()
    return ChangeEncoder(Shop(), codec, 2**22, lambda: level)


def test_argument_that_level_10_cannot_decode_waits_for_level_11():
    with pytest.raises(LevelTooLowError):
        encoder_at(10).encode(["rename", ["a"], {}], "the call")
    for level, change in (10, ["rename", [], {}]), (11, ["rename", ["a"], {}]):
        assert msgspec.msgpack.decode(encoder_at(level).encode(change, "the call")) == change


def test_outbox_may_be_declared_by_an_alias():
    shop = Shop()
    assert [each.attribute for each in outboxes_of(shop)] == ["unpaid"]
    shop.unpaid["a"] = LINES[0]
    through(shop, Shop.charged, "a", LINES[0], {})
    assert shop.unpaid == {}


class Handmade: ...


class Counts(TypedDict, extra_items=int): ...


def with_variable[D]():
    return UUID | D


@pytest.mark.parametrize(
    "kind", [Handmade, list[Fraction], UserDict[str, int], Line | Order, Counts, with_variable()]
)
def test_unsupported_type_is_refused_at_the_start_by_name(kind):
    class Taker(Machine):
        def take(self, count: int, value: kind) -> None: ...

    class Giver(Machine):
        def give(self) -> kind: ...

    class Private(Machine):
        def _take(self, value: kind) -> kind: ...

    with pytest.raises(SettingsError, match=r"the parameter 'value' of Taker\.take has an unsupp"):
        check_machine(Taker())
    with pytest.raises(SettingsError, match=r"the result of Giver\.give has an unsupported"):
        check_machine(Giver())
    check_machine(Private())


@pytest.mark.parametrize(
    ("named", "lost"),
    [
        ({"anything": Decimal(1)}, "Decimal"),
        ({"anything": Order("a", {})}, "Order"),
        ({"details": {"days": [date(2030, 1, 2)]}}, "date"),
        ({"details": frozendict(id=UUID(int=1))}, "UUID"),
        ({"order": {"id": "a", "extra": {"fee": Decimal(1)}}}, "Decimal"),
    ],
)
def test_value_that_would_lose_its_type_is_refused(named, lost):
    with pytest.raises(InvalidChangeError, match=f"in argument '{min(named)}', its {lost} would"):
        call(Shop(), Shop.note, (), named)
    call(Shop(), Shop.note, (), named, may_lose_types=True)


def test_plain_values_and_typed_parts_beside_them_are_accepted():
    details = {"sizes": (1, 2), "at": datetime.now(UTC), "raw": b"\xff"}
    order = {"id": UUID(int=7), "extra": {"gift": True}}
    assert through(Shop(), Shop.note, {1, 2}, details=details, order=order) is None


def test_unit_test_gets_no_advice_about_codecs(caplog):
    with_context(Shop().bill)(LINES)
    assert not caplog.records


@pytest.mark.parametrize(
    "change", [["bill", [[]]], ["bill"], "bill", {"method": "bill"}, [1, [], {}]]
)
def test_call_of_another_form_gets_an_example(change):
    example = r'as in \["sell", \[2\], \{\}\]'
    logged = msgspec.msgpack.decode(encoder_at(11).encode(change, "the call"))
    with pytest.raises(InvalidChangeError, match=example):
        Shop().apply(logged, NOW)
    with pytest.raises(InvalidChangeError, match=example):
        bind_query(Shop(), change)


def test_refusal_for_lack_of_memory_says_so(monkeypatch):
    def fail(*_, **__):
        raise MemoryError

    @dataclass
    class Huge:
        __post_init__ = fail

    class Importer(Machine):
        def load(self, value: Huge) -> None: ...

    with pytest.raises(InvalidChangeError, match="not enough memory"):
        call(Importer(), Importer.load, [{}], {})
    encoder = ChangeEncoder(Importer(), MsgpackCodec(), 2**22, lambda: 11)
    assert b"not enough memory" in encoder.encode(["load", [{}], {}], "the call")
    monkeypatch.setattr(MsgpackCodec, "decode_change", fail)
    with pytest.raises(InvalidChangeError, match="not enough memory"):
        encoder.encode(["load", [{}], {}], "the call")

"""A default that is not a plain constant is logged in full, and survives any edit of the class."""

import asyncio
import json
from functools import partial
from unittest.mock import Mock

import msgspec
import pytest

from clusterconsensus import ApplyError, ReplayError, Settings
from clusterconsensus.machine import screen
from clusterconsensus.machine.defaults.saved_values import SavedValue
from clusterconsensus.machine.methods.guard import Guard
from clusterconsensus.runtime.change_encoder import ChangeEncoder
from clusterconsensus.verification.deploys import process
from tests.machine.defaults import CODEC, sent
from tests.machine.helpers import NOW
from tests.machine.shops import Shops, leaves, order, record, shop

PLACE = ["place", [[{"name": "x", "lines": [{"size": 2}, {"size": 1}]}] * 2], {}]


def nested(kind, default, *fields, more="pass"):
    fields = fields or ("tries: int = 1", "pause: int = 2")
    return record(kind, "Retry", *fields) + order(kind, f"retry: {default}", more)


def configured(options, field):
    return order("model", f"model_config = dict({options})", field)


def hooked(field, statement):
    return order("dataclass", field, "total: int = 0", f"def __post_init__(self): {statement}")


TRIES = "tries: int = <3¦5>"
FEE = "fee: float = made(lambda: setting(<3¦5>))"
GAINED = "<pass¦is_new: bool = False>"
FACTORY = "Retry = made(lambda: Retry(tries=<3¦5>))"
LINE = record("dataclass", "Line", "size: int", FEE)
KEPT = {
    "default model changes": nested("model", "Retry = Retry()", TRIES),
    "default model gains a field": nested("model", "Retry = Retry()", "tries: int = 3", GAINED),
    "default model is reordered": nested(
        "model", "Retry = Retry()", "<a¦b>: int = <1¦2>", "<b¦a>: int = <2¦1>"
    ),
    "its parent gains a field": nested("model", "Retry = Retry()", more=GAINED),
    "its sibling changes": nested("model", "Retry = Retry()", more=TRIES),
    "default dataclass gains a field": nested("frozen", "Retry = Retry()", "a: int = 3", GAINED),
    "default dataclass changes": nested("frozen", "Retry = Retry()", TRIES),
    "model as factory": nested("model", "Retry = made(Retry)", TRIES),
    "lambda builds a model": nested("model", FACTORY),
    "lambda builds models": nested("model", "list[Retry] = made(lambda: [Retry(tries=<3¦5>)])"),
    "function builds a model": "def build(): return Retry(tries=<3¦5>)\n"
    + nested("model", "Retry = made(build)"),
    "model becomes lambda": nested("model", "Retry = made(<Retry¦lambda: Retry(tries=5)>)"),
    "lambda builds a dataclass": nested("dataclass", FACTORY),
    "nested conversion": nested("dataclass", FACTORY, "tries: float = 1"),
    "setting as float": order("dataclass", FEE),
    "setting as int": order("model", "fee: int = made(lambda: setting(<3¦5>))"),
    "copied dict": order("dataclass", "fees: dict[str, float] = made({'a': <1¦2>, 'b': 0.5}.copy)"),
    "untyped dict": order("dataclass", "fees: dict = made(lambda: dict(a=<1¦2>, b=(1, 2)).copy())"),
    "enum values": configured("use_enum_values=True", "a: list[Size] = made(lambda: [Size.<S¦L>])"),
    "enum value": configured("use_enum_values=True", "size: Size = Size.<S¦L>"),
    "generated alias": configured("alias_generator=str.upper", TRIES),
    "alias": order("model", "tries: int = Field(<3¦5>, alias='most')"),
    "strict": configured("strict=True, frozen=True", "fee: Decimal = Decimal(<3¦5>)"),
    "excluded": order("model", "tries: int = Field(<3¦5>, exclude=True)"),
    "None as text": order("dataclass", "note: str = <None¦''>"),
    "None as text in a model": order("model", "note: str = <None¦''>"),
    "int as Decimal": order("dataclass", "fee: Decimal = <0¦5>"),
    "text as URL": order("model", "url: HttpUrl = 'http://<a¦b>.example'"),
    "becomes required": order("dataclass", "tries: int< = 3¦>"),
    "factory becomes required": nested("model", "Retry< = made(lambda: Retry(tries=3))¦>"),
    "other empty factory": order("dataclass", "tags: list[str] = made(<list[str]¦list>)"),
    "hook derives": hooked(TRIES, "self.total = 2 * self.tries"),
    "hook checks": hooked("fee: float = <0¦5>", "assert self.fee != -1"),
    "hook derives from a factory": hooked(FEE, "self.total = int(self.fee)"),
    "hook sorts": hooked("a: list[int] = made(<[2, 1]¦[3]>.copy)", "self.a = sorted(self.a)"),
    "parent derives": LINE + hooked("lines: list[Line]", "self.total = int(self.lines[0].fee)"),
    "not in init": order("dataclass", "tries: int = dataclasses.field(default=<3¦5>, init=False)"),
    "field validator": order(
        "model", "a: str = '<A¦B>'", "shout = field_validator('a')(lambda a: a.upper())"
    ),
    "after validator": order(
        "model", TRIES, FEE, "check = model_validator(mode='after')(lambda self: self)"
    ),
    "before validator": order(
        "model", TRIES, FEE, "fix = model_validator(mode='before')(lambda cls, data: dict(data))"
    ),
    "omit_defaults": order("omitting", TRIES, "fee: float = <0¦1>"),
    "renamed keys": order("camel", "most_tries: int = <3¦5>", f"late_{FEE}"),
    "base class": record("dataclass", "Base", TRIES)
    + record("dataclass", "Order(Base)", "name: str = ''"),
    "pydantic dataclass": order("validated", TRIES),
    "its Field": order("validated", "tries: int = Field(default=<3¦5>)"),
    "annotated default": order("model", "tries: Annotated[int, Field(default=<3¦5>)]"),
    "maxlen": order("dataclass", "last: deque[int] = made(lambda: deque(maxlen=<3¦5>))"),
    "generic base": record("dataclass", "Line", TRIES)
    + record("dataclass", "Page(Generic[T])", "lines: list[T]")
    + record("dataclass", "Order(Page[Line])", "name: str"),
    "union of models": record("model", "Other", "name: str")
    + nested("model", "list[Retry | Other] = made(lambda: [Retry(tries=<3¦5>)])"),
    "secret": order("model", "key: pydantic.SecretStr = pydantic.SecretStr('<a¦>')"),
    "nested excluded": nested(
        "model", FACTORY, "tries: int = 1", "a: int = Field(<1¦2>, exclude=True)"
    ),
    "new default is invalid if given": hooked(
        "fee: float = made(lambda: setting(<3¦None>))", "pass"
    ),
    "validator consumes its input": order(
        "model",
        FEE,
        "fix = model_validator(mode='before')(lambda cls, d: {'name': d.pop('name'), **d})",
    ),
    "widened": order("dataclass", "fee: <int = 3¦float = 3.5>"),
}
REFUSED = {
    "retyped": order("dataclass", "tags: <list | None = None¦list = made(list)>"),
    "nested loss": nested("model", "Retry = Retry(a=1, b=<1¦2>)", "<a¦c>: int = 0", "b: int = 0"),
    "hook notices": hooked(FEE, "self.name += str(self.fee)"),
    "one of two stays equal": order(
        "dataclass",
        FEE,
        "tip: float = made(lambda: setting(<1¦1.0>))",
        "def __post_init__(self): self.name += str(self.fee)",
    ),
    "parent reorders": LINE + hooked("lines: list[Line]", "self.lines.reverse()"),
}


def replayed(source, change=PLACE, more=""):
    """Return the orders that one logged call gives to each of two versions."""
    data, signatures = sent(shop(source, 1, more=more)(), change)
    orders = []
    for number in (1, 2):
        machine = shop(source, number, more=more)()
        Guard(machine, bool).apply(CODEC.decode_change(data), NOW, signatures, verify=True)
        orders.append(machine.orders)
    return orders


@pytest.mark.parametrize("edit", KEPT)
def test_edited_default_changes_no_logged_value(edit, caplog):
    before, after = map(leaves, replayed(KEPT[edit]))
    assert {path: after[path] for path in before} == before
    assert not caplog.records


@pytest.mark.parametrize("edit", REFUSED)
def test_value_that_cannot_be_restored_is_refused(edit):
    with pytest.raises(ReplayError, match=r"the default of the field .* has changed"):
        replayed(REFUSED[edit])


@pytest.mark.parametrize("is_startup_check", [False, True])
@pytest.mark.parametrize(
    ("source", "change"),
    [
        (order("dataclass", FEE), PLACE),
        (order("dataclass", "fee: float< = made(lambda: setting(3))¦>"), PLACE),
        (order("struct"), ["note", [], {}]),
    ],
    ids=["field", "required field", "parameter"],
)
def test_lack_of_memory_is_not_reported_as_a_changed_default(
    source, change, is_startup_check, monkeypatch
):
    more = "    def note(self, value: Path = Path('<a¦b>')): pass"
    data, signatures = sent(shop(source, 1, more=more)(), change)
    guard = Guard(shop(source, 2, more=more)(), bool)
    call = CODEC.decode_change(data)
    if is_startup_check:
        replay = partial(guard.check_call, call, signatures, NOW.level, 1, has_checksum=False)
    else:
        replay = partial(guard.apply, call, NOW, signatures, verify=True)
    replay()
    monkeypatch.setattr(SavedValue, "load", Mock(side_effect=MemoryError))
    with pytest.raises(MemoryError):
        replay()


HELD = {
    "frozendict[str, Line]": {"a": {"size": 2}},
    "Lines[Line]": {"a": {"size": 2}},
    "Box[Line]": {"a": {"size": 2}},
    "Iterable[Line]": [{"size": 2}],
}
HOLDERS = """
from collections.abc import Iterable
import dataclasses
type Lines[T] = frozendict[str, T]
@dataclasses.dataclass
class Box[T]:
    a: T
"""
FROZEN_DEFAULTS = [
    "fees: frozendict[str, int] = frozendict(a=<3¦5>)",
    "fees: Lines[tuple[int, ...]] = made(lambda: frozendict(a=(setting(<3¦5>),)))",
    "fees: frozendict[str, int] = made(<frozendict¦lambda: frozendict(a=5)>)",
]


@pytest.mark.parametrize("annotation", HELD)
def test_record_in_any_container_keeps_its_edited_default(annotation):
    source = HOLDERS + LINE + order("dataclass", f"lines: {annotation}")
    before, after = replayed(source, ["place", [[{"name": "x", "lines": HELD[annotation]}]], {}])
    assert "fee=3" in repr(before)
    assert repr(after) == repr(before)


@pytest.mark.parametrize("field", FROZEN_DEFAULTS)
def test_edited_frozendict_default_changes_no_logged_value(field):
    before, after = replayed(HOLDERS + order("dataclass", field))
    assert "fees=frozendict(" in repr(before)
    assert repr(after) == repr(before)


def test_text_becomes_the_equal_member_of_an_enum():
    before, after = replayed(order("dataclass", "size: <str = 's'¦Size = Size.L>"))
    assert after[0].size == before[0].size


def test_field_of_a_default_record_can_be_renamed_with_its_factory():
    _, after = replayed(
        nested("model", "Retry = made(lambda: Retry(<a¦b>=1))", "<a¦b>: int = 0", "c: int = 0")
    )
    assert after[0].retry.b == 1


def test_unchanged_default_keeps_its_identity_when_its_record_gains_a_field():
    source = nested("frozen", "Retry = Retry()", "tries: int = 3", GAINED)
    _, (first, second) = replayed(source)
    assert first.retry is second.retry


@pytest.mark.parametrize("parameter", [", sizes=SIZES", "<, sizes=SIZES¦>"])
def test_parameter_with_a_logged_default_can_stay_or_be_removed(parameter):
    more = f"    def note(self{parameter}): self.orders = [vars().get('sizes', SIZES) is SIZES]"
    assert replayed("SIZES = (1, 2)\n" + order("struct"), ["note", [], {}], more) == [[True]] * 2


def test_record_with_a_logged_default_can_become_a_dict():
    _, after = replayed(LINE + order("struct", "lines: list[<Line¦dict>]"))
    assert after[0].lines == [{"size": 2}, {"size": 1}]


@pytest.mark.usefixtures("without_collections")
def test_record_that_refers_to_itself_keeps_its_default():
    source = order(
        "dataclass", "fee: float = 0", "me: Any = None", "def __post_init__(self): self.me = self"
    )
    _, after = replayed(source)
    assert after[0].me is after[0]
    assert after[0].fee == 0


def test_restored_values_are_not_shared():
    _, (first, second) = replayed(nested("model", FACTORY))
    assert first.retry is not second.retry


def test_version_without_the_field_ignores_its_logged_default():
    _, after = replayed(order("struct", "<fee: float = 0¦pass>"))
    assert repr(after[0]) == "Order(name='x')"


@pytest.mark.parametrize(
    "parameter",
    ["value: deque = deque([], <2¦3>)", "value: Path = Path('<a¦b>'), /", "*, value=(<1¦2>,)"],
)
def test_parameter_keeps_its_default(parameter):
    more = f"    def note(self, {parameter}): self.orders.append(Order(repr(value)))"
    before, after = replayed(order("struct"), ["note", [], {}], more)
    assert after[0].name == before[0].name


def test_record_is_found_under_a_named_argument_and_a_converted_key():
    more = "    def add(self, by: dict[Decimal, Order]): self.orders += by.values()"
    _, after = replayed(order("struct", FEE), ["add", [], {"by": {"1.5": {"name": "x"}}}], more)
    assert after[0].fee == 3


@pytest.mark.parametrize("kind", ["dataclass", "struct", "model"])
def test_plain_defaults_add_nothing_to_a_call(kind):
    fields = ["a: int = 1", "b: str | None = None", "c: set[int] = made(set)", "d: Size = Size.S"]
    data = CODEC.encode_change(PLACE)
    assert screen(shop(order(kind, *fields), 1)(), CODEC, data) == data


@pytest.mark.slow
def test_equal_defaults_of_many_records_are_logged_once():
    data = CODEC.encode_change(["place", [[{"name": "x"}] * 100], {}])
    assert len(screen(shop(nested("model", FACTORY), 1)(), CODEC, data)) < 2 * len(data)


JSON = Mock(encode_change=msgspec.json.encode, decode_change=json.loads)
IN_SET = record("frozen", "Line", "size: int", FEE) + order("struct", "lines: set[Line]")


@pytest.mark.parametrize(
    ("source", "codec", "spare_bytes", "reason"),
    [
        (order("struct", "fee: Any = made(object)"), CODEC, 999, "could not restore"),
        (IN_SET, CODEC, 999, "in a set"),
        (order("struct", FEE), JSON, 999, "custom codec"),
        (order("struct", FEE), CODEC, 10, "max_change_bytes"),
    ],
    ids=["object", "set", "codec", "size"],
)
def test_default_that_cannot_be_logged_is_accepted_with_one_warning(
    source, codec, spare_bytes, reason, caplog
):
    data = codec.encode_change(PLACE)
    encoder = ChangeEncoder(shop(source, 1)(), codec, 2 * len(data) + spare_bytes, int)
    assert encoder.encode_batch([PLACE, PLACE])[0] == [data, data]
    [warning] = caplog.messages
    assert ".fee was not logged" in warning
    assert reason in warning


@pytest.mark.slow
def test_each_way_to_submit_logs_the_default_and_callers_cannot_attach_one():
    async def submit(member):
        session = await member.open_session("client")
        await member.submit_in_session(session, 1, [PLACE])
        await member.submit_all([PLACE, ["place", [[{"name": "y"}]], {}]])
        await asyncio.gather(*(member.submit(PLACE) for _ in range(10)))

    async def scenario(shops):
        for name in "abc":
            await shops.on(name, submit)
        with pytest.raises(ApplyError, match="invalid call"):
            await shops.on("a", lambda member: member.submit([*PLACE, b"\x91\x90"]))
        await shops.check("a")
        for name in "abc":
            await shops.restart(name, shop(source, 2))
            await shops.check(name)
            assert shops.processes[name].member.status().divergences == 0

    source = nested("model", FACTORY)
    Shops("abc", shop(source, 1)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("field", [FEE, TRIES], ids=["attached", "recorded"])
def test_burst_of_small_calls_leaves_room_for_their_defaults(field, monkeypatch):
    async def submit(member):
        calls = [["place", [[{"name": str(number)}]], {}] for number in range(150)]
        await asyncio.gather(*map(member.submit, calls))

    async def scenario(shops):
        await shops.on("a", submit)
        await shops.check("a")
        await shops.restart("a", shop(order("dataclass", field), 2))
        await shops.check("a")

    monkeypatch.setattr(
        process,
        "SETTINGS",
        Settings(segment_bytes=65536, max_change_bytes=2048, max_batch_bytes=2048),
    )
    Shops("a", shop(order("dataclass", field), 1)).run(scenario)


def test_hook_gets_the_old_default_in_a_named_argument_and_below_a_root_model():
    async def scenario(shops):
        call = ["place", [], {"orders": [{"name": "x", "lines": [{}]}]}]
        await shops.on("a", lambda member: member.submit(call))
        await shops.restart("a", shop(source, 2))
        state = await shops.on("a", lambda member: member.read(lambda state: state))
        assert state.orders[0].lines.root[0].total == 3

    hook = "def model_post_init(self, _): self.total = int(self.fee)"
    source = record("model", "Line", FEE, "total: int = 0", hook)
    source += order("model", "lines: pydantic.RootModel[list[Line]]")
    Shops("a", shop(source, 1)).run(scenario)

"""A type works on every path that a value can take, or is refused where it is declared."""

import re
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property
from types import FunctionType, MappingProxyType
from typing import Any, ClassVar, Final

import pytest

from clusterconsensus import ApplyError, Context, Machine, SettingsError, Table, query
from clusterconsensus.codec import MsgpackCodec, result_encoder
from clusterconsensus.jobs import Jobs
from clusterconsensus.machine.base import check_machine
from clusterconsensus.machine.digests.digest import digest_steps
from clusterconsensus.runtime.versions.replay.program import program_of
from clusterconsensus.testing import BlockingTemporaryStore, with_context
from tests.client.typed_helpers import serving
from tests.machine.declared_types import (
    HOLDERS,
    UNSUPPORTED,
    Box,
    Handmade,
    declared,
    random_form,
    shown,
    single_forms,
    wreck,
)
from tests.machine.helpers import holding, restarted, through
from tests.participant.helpers import run
from tests.support.patience import PATIENCE
from tests.support.searches import how_many

FORMS = [*single_forms(), *map(random_form, range(how_many(10, 400)))]
each_form = pytest.mark.parametrize("form", FORMS, ids=" > ".join)


def depot_of(annotation, make):
    class Depot(Machine, atomic_since=1):
        stock: Table[str, annotation] = {}  # noqa: RUF012
        latest: annotation = make(3, False)

        def fill(self, n: int, order: bool = False) -> annotation:
            self.stock["a"] = make(n, order)
            self.latest = make(n, order)
            return self.latest

        def fail(self) -> None:
            wreck(self.stock["a"])
            wreck(self.latest)
            raise ZeroDivisionError

        def show(self, value: annotation) -> str:
            return shown(value)

        @query
        def get(self) -> annotation:
            return self.stock["a"]

    return Depot


def filled(kind, n, order=False):
    depot = kind()
    with_context(depot.fill)(n, order)
    return depot


def content(depot):
    return [shown(depot.stock["a"]), shown(depot.latest)]


def digest(depot):
    steps = digest_steps(depot)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


@pytest.mark.search
@each_form
def test_attribute_is_undone_restored_and_compared(form):
    annotation, make = declared(form)
    kind = depot_of(annotation, make)
    check_machine(kind())
    depot = filled(kind, 1)
    expected = [shown(make(1, False))] * 2
    with pytest.raises(ZeroDivisionError):
        with_context(depot.fail)()
    assert content(depot) == expected
    assert content(restarted(depot)) == expected
    assert digest(depot) == digest(filled(kind, 1, order=True)) != digest(filled(kind, 2))


@pytest.mark.search
@each_form
def test_argument_and_result_arrive_unchanged_and_with_the_same_bytes_everywhere(form):
    annotation, make = declared(form)
    kind = depot_of(annotation, make)
    expected = shown(make(1, False))
    assert through(kind(), kind.show, make(1, False)) == expected
    assert shown(through(kind(), kind.fill, 1)) == expected
    encode = result_encoder(MsgpackCodec())
    one, other = (
        encode(kind().apply(["fill", [1, order], {}], Context(1, 0, 0.0, 1)))
        for order in (False, True)
    )
    assert one == other


def _reads_constant(self):
    return CONSTANT  # noqa: F821


@pytest.mark.search
@each_form
def test_edit_of_a_constant_changes_the_program(form):
    _, make = declared(form)

    def program(n, order):
        names = {"__name__": __name__, "CONSTANT": make(n, order)}
        members = {"read": FunctionType(_reads_constant.__code__, names), "__module__": __name__}
        return program_of(type("Reader", (Machine,), members)())

    assert program(1, False) == program(1, True) != program(2, False)


@pytest.mark.slow
@pytest.mark.search
@each_form
def test_read_returns_a_copy_and_a_client_gets_the_same_value(form, tmp_path):
    annotation, make = declared(form)
    kind = depot_of(annotation, make)
    expected = shown(make(1, False))

    async def main():
        async with serving(tmp_path, kind()) as (member, client):
            assert shown(await client.call(kind.fill, 1)) == expected
            assert await client.call(kind.show, make(1, False)) == expected
            with pytest.raises(ApplyError, match="ZeroDivisionError"):
                await member.call(kind.fail)
            wreck(await member.read(kind.get))
            wreck(await member.read(lambda depot: depot.latest))
            assert content(member.state) == [expected] * 2
            assert shown(await client.read(kind.get)) == expected

    run(main())


@pytest.fixture(scope="module")
def store():
    with BlockingTemporaryStore() as opened:
        yield opened


@pytest.mark.search
@each_form
def test_value_of_a_map_or_task_arrives_unchanged(form, store, request):
    annotation, make = declared(form)
    name = re.sub(r"\W", "", request.node.callspec.id)
    expected = shown(make(1, False))
    values = store.map(name, annotation)
    values.set("a", make(1, False))
    assert shown(values.get("a")) == expected

    @Jobs(store).task(name=name, queue=name, max_tries=1)
    def echo(value: annotation) -> annotation:
        assert shown(value) == expected
        return value

    result = echo.enqueue(make(1, False))
    store.run_until_empty(echo)
    assert shown(result.wait(PATIENCE)) == expected


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_type_of_an_attribute_is_refused_with_its_remedy(name):
    annotation, remedy = UNSUPPORTED[name]
    with pytest.raises((TypeError, SettingsError), match=rf"Holder\.value has an un.*{remedy}"):
        check_machine(holding(list[annotation], []))


@pytest.mark.parametrize("name", ["plain class", "two dataclasses"])
@pytest.mark.parametrize("holder", HOLDERS)
def test_no_holder_hides_an_unsupported_type(holder, name):
    annotation, _ = HOLDERS[holder](UNSUPPORTED[name][0])
    with pytest.raises((TypeError, SettingsError), match=r"Holder\.value has an unsupported type"):
        check_machine(holding(deque_or_none(annotation), None))


def test_initial_value_that_cannot_be_copied_is_refused_by_name():
    class Shop(Machine):
        prices: MappingProxyType[str, int] = MappingProxyType({})

    with pytest.raises(TypeError, match=r"Shop\.prices has an unsupported type"):
        Shop()


def deque_or_none(annotation):
    return HOLDERS["deque"](annotation)[0] | None


def test_class_that_saves_itself_may_hold_a_plain_class():
    class Own(Machine, atomic_since=None):
        things: list[Handmade] = []  # noqa: RUF012

        def snapshot(self):
            return b"%d" % len(self.things)

        def install(self, data):
            self.things = [Handmade() for _ in range(int(data.read()))]

    check_machine(Own())
    own = Own()
    own.things.append(Handmade())
    assert len(restarted(own).things) == 1


@pytest.mark.parametrize("value", [[], {"a": 1}, (1, set()), frozendict(a=Box(1)), bytearray()])
def test_final_attribute_that_can_change_is_refused_and_a_class_variable_is_not(value):
    class Shared(Machine):
        rates: Final[Any] = value

    class Constant(Machine):
        rates: ClassVar[Any] = value

    with pytest.raises((TypeError, SettingsError), match=r"Shared\.rates is Final.*ClassVar"):
        check_machine(Shared())
    check_machine(Constant())


@dataclass(frozen=True)
class Tariff:
    cents: int

    @cached_property
    def euros(self):
        return self.cents / 100


@pytest.mark.parametrize(
    "value", [7, frozendict(a=(Decimal(1),)), re.compile("a"), Handmade, Tariff(5)]
)
def test_final_constant_is_accepted(value):
    class Constant(Machine):
        rates: Final = value

    check_machine(Constant())
    assert restarted(Constant()).rates is value

"""attrs classes are records, like dataclasses."""

import functools

import attrs
import msgspec
import pytest

from clusterconsensus import Machine
from clusterconsensus.codec import result_encoder
from clusterconsensus.feature_levels import ATTRS_LEVEL
from clusterconsensus.machine.base import execute, resolve
from clusterconsensus.machine.methods.signatures import logged_with
from tests.machine.defaults import CODEC, sent
from tests.machine.helpers import NOW, through
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.program_identity import identity

CALL = ["take", [], {}]


def returning(record):
    def take(self):
        return [record]

    take.__annotations__ = {"return": list[type(record)]}
    return type("Shop", (Machine,), {"take": take})()


def result(machine, caller, level=ATTRS_LEVEL):
    """Return the bytes that a member compares, for a call that ``caller`` has received."""
    method, bound = resolve(machine, CALL, logged_with(CALL, sent(caller, CALL)[1]))
    context = msgspec.structs.replace(NOW, level=level)
    return result_encoder(CODEC)(execute(machine, method, bound, context))


def reservation(in_base, in_class, **options):
    base = attrs.make_class(
        "Base", {"tenant": attrs.field(default="a", type=str), **in_base}, **options
    )
    fields = {
        "zone": attrs.field(default=1, type=int),
        **in_class,
        "amount": attrs.field(default=5, type=int),
    }
    return attrs.make_class("Reservation", fields, bases=(base,), **options)()


@pytest.mark.essential
@pytest.mark.parametrize("slots", [True, False])
@pytest.mark.parametrize("default", ["", attrs.Factory(list)], ids=["constant", "factory"])
@pytest.mark.parametrize("is_inherited", [True, False])
def test_added_field_changes_no_result(slots, default, is_inherited):
    added = {"region": attrs.field(default=default, type=str | list[str])}
    old = returning(reservation({}, {}, slots=slots))
    new = returning(reservation(*((added, {}) if is_inherited else ({}, added)), slots=slots))
    for caller in (old, new):
        assert result(old, caller) == result(new, caller)


@attrs.frozen
class Charge:
    rate: int
    amount: int
    _note: str = ""

    @functools.cached_property
    def total(self):
        return self.rate * self.amount


def test_result_has_private_fields_and_no_cached_properties():
    charge = Charge(2, 3, "gift")
    shop = returning(charge)
    before = result(shop, shop)
    assert charge.total == 6
    assert result(shop, shop) == before
    assert through(shop, type(shop).take) == [charge]


def test_old_entry_keeps_its_result():
    shop = returning(Charge(2, 3))
    assert result(shop, shop, ATTRS_LEVEL - 1) == msgspec.msgpack.encode([Charge(2, 3)])


PROGRAM = """
import attrs, functools
from clusterconsensus import Machine
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.runtime.versions.replay.program import program_of

@attrs.frozen(order=True)
class Charge:
    amount: int = attrs.field(default=1, validator=attrs.validators.in_({1, "a", "b", "c"}))

    @functools.cached_property
    def double(self):
        return 2 * self.amount

@attrs.define(unsafe_hash=True, slots=False)
class Note:
    text: str = attrs.field(converter=str.lower, validator=attrs.validators.matches_re("a"))
    lines: list[str] = attrs.Factory(lambda: ["a"])

class Shop(Machine):
    charges: list[Charge] = [Charge()]

    def add(self, note: Note) -> Charge:
        return Charge(len(Note("a").lines))

print(program_of(Shop()), fingerprint(Shop()))
"""


@pytest.mark.slow
def test_processes_agree_on_a_class_with_hashable_records():
    first = identity(SOURCE, PROGRAM)
    assert identity(SOURCE, PROGRAM) == first
    assert identity(SOURCE, PROGRAM.replace("2 *", "3 *")) != first

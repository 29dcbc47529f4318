"""The encoding of keys keeps their order, and cursors keep their text."""

import decimal
import random
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from ipaddress import IPv4Address, IPv4Network
from pathlib import PurePosixPath
from uuid import UUID

import msgspec
import pytest

from clusterconsensus.machine.indexes.cursors import Cursors
from clusterconsensus.machine.indexes.ordering import encode, encode_column, form_of


def numbers(rng):
    base = rng.choice((0, 1, 2**53, 2**63, 3**161, 10**400)) * rng.choice((1, -1))
    whole = base + rng.randrange(-3, 4)
    fraction = Decimal(rng.randrange(-30, 30)) / 10 + Decimal(rng.randrange(2)).scaleb(-25)
    extreme = Decimal(f"{rng.randrange(-12, 12)}e{rng.choice((-999_999_999, -400, 999_999_999))}")
    near = float(Decimal(whole))
    return rng.choice((whole, near, Decimal(whole), fraction, float(fraction), -0.0, extreme))


def texts(rng):
    return "".join(rng.choices("\0\x01a\xff\ud800\uffff\U0001f600", k=rng.randrange(3)))


def zones(rng):
    return timezone(timedelta(hours=rng.randrange(-2, 3)))


@dataclass(frozen=True, order=True)
class Room:
    number: int
    note: str = field(default="", compare=False)


class Floor(msgspec.Struct, frozen=True, order=True):
    level: int
    room: Room


DRAWS = {
    "numbers": numbers,
    "texts": texts,
    "bytes": lambda rng: bytes(rng.choices(b"\0\1\xff", k=rng.randrange(3))),
    "ids": lambda rng: UUID(int=rng.choice((0, 2**128 - 1, rng.getrandbits(128)))),
    "days": lambda rng: date.min + timedelta(days=rng.randrange(999)),
    "naive": lambda rng: datetime(rng.choice((1, 1969, 9999)), 1, 1, microsecond=rng.randrange(3)),
    "aware": lambda rng: datetime(rng.choice((1, 2030)), 1, 1, rng.randrange(4), tzinfo=zones(rng)),
    "times": lambda rng: time(rng.randrange(24), tzinfo=zones(rng)),
    "spans": lambda rng: rng.choice((timedelta.min, timedelta.max, timedelta(rng.uniform(-2, 2)))),
    "paths": lambda rng: PurePosixPath("".join(rng.choices("a-/", k=4))),
    "addresses": lambda rng: IPv4Address(rng.randrange(0, 2**32, 2**27)),
    "networks": lambda rng: IPv4Network((rng.randrange(4) << 30, rng.randrange(2, 5))),
    "records": lambda rng: Floor(rng.randrange(2), Room(rng.randrange(3), texts(rng))),
    "tuples": lambda rng: (texts(rng), tuple(numbers(rng) for _ in range(rng.randrange(3))), 1),
}


@pytest.mark.parametrize("kind", DRAWS)
def test_encoded_keys_compare_like_the_keys(kind):
    rng = random.Random(1)
    for _ in range(600):
        one, other = DRAWS[kind](rng), DRAWS[kind](rng)
        first, second = encode(one), encode(other)
        assert (first < second, first == second) == (one < other, one == other), (one, other)
        assert first == second or not first.startswith(second)
        assert list(encode_column([one, other])) == [first, second]


def test_encoding_ignores_the_settings_of_decimal():
    values = [Decimal("0.1000000000000000000000000000000001"), 3**161, Decimal("-1.50")]
    expected = list(map(encode, values))
    with decimal.localcontext(prec=1, traps=[decimal.FloatOperation, decimal.Inexact]):
        assert list(map(encode, values)) == expected


def test_enum_sorts_by_value_and_is_comparable_only_with_what_it_can_equal():
    colour, size = StrEnum("Colour", "RED").RED, IntEnum("Size", "SMALL").SMALL
    plain = Enum("State", "OPEN").OPEN
    assert (encode(colour), form_of(colour)) == (encode("red"), form_of("red"))
    assert encode(size) == encode(plain) == encode(True) == encode(1.0)
    assert form_of(size) == form_of(1.0) != form_of(plain)


@dataclass(frozen=True)
class Caseless:
    text: str

    def __eq__(self, other):
        return self.text.casefold() == other.text.casefold()

    def __hash__(self):
        return hash(self.text.casefold())


@pytest.mark.parametrize("value", [[1], {1}, 1j, Caseless("a"), (1, bytearray()), object()])
def test_value_that_can_change_or_has_its_own_equality_is_refused(value):
    with pytest.raises(TypeError, match="cannot be a key: use"):
        encode(value)


RELEASED = [
    (None, "01"),
    (1, "02bff000000000000002"),
    (-1.5, "024007ffffffffffff02"),
    (Decimal("0.1"), "02bfb999999999999a017fffffffffffffff0200"),
    (-(2**53) - 1, "023cbfffffffffffff017ffffffffffffff0f5fefef7fdf5f5fcf9faf7fafef5f5fbff"),
    (float("nan"), "fe"),
    ("é\0", "03c3a900ff0001"),
    (b"a", "04610001"),
    (UUID(int=1), "0500000000000000000000000000000001"),
    (date(1, 1, 2), "0600000002"),
    (datetime(1970, 1, 2, 0, 0, 2, 3), "07800000010000000200000003"),
    (datetime(1970, 1, 1, tzinfo=UTC), "08800000000000000000000000"),
    (time(0, 1), "0907800000000000003c00000000"),
    (timedelta(-1), "0a7fffffff0000000000000000"),
    (("", Room(0)), "0b0300010b028000000000000000020000"),
    (frozenset("ba"), "0c036100010362000100"),
    (IPv4Address(1), "0d04000000010101"),
    (PurePosixPath("a/b"), "0b036100010362000100"),
]


@pytest.mark.essential
def test_encoding_is_the_one_that_stored_cursors_contain():
    assert [encode(value).hex() for value, _ in RELEASED] == [text for _, text in RELEASED]
    entries = b"\x03suemark", b"\x03tommark"
    old, new = (Cursors("by_seller", ("sue",), b"\x03", level) for level in (11, 12))
    assert old.between(*entries) == "A3N1ZYgyx1A"
    assert new.between(*entries) == "A3N1Zf-fulhrSwu-N55JWeI"
    assert new.between(*entries[::-1]) == "A3RvbQAAAAD_Ewh4BEsLvjdSBbQy"


def test_altered_cursor_is_refused():
    rng = random.Random(1)
    cursors = Cursors("ending", (), b"", 12)
    cursor = cursors.between(encode(12.5) + b"mark", encode(13) + b"mark")
    assert cursors.position_of(cursor).startswith(encode(12.5))
    for _ in range(300):
        start = rng.randrange(len(cursor))
        altered = cursor[:start] + rng.choice(("", "A", "=", "é", " ", "+")) + cursor[start + 1 :]
        if altered != cursor:
            with pytest.raises(ValueError, match="does not belong to this lookup of ending"):
                cursors.position_of(altered)

"""A lookup notices a key that was replaced in place by an equal one that sorts differently."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from ipaddress import IPv4Address
from pathlib import PurePosixPath, PureWindowsPath
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest

from clusterconsensus import Index, Machine, Table
from clusterconsensus.machine.indexes.catalog import guard_indexes
from clusterconsensus.machine.indexes.equal_keys import is_ambiguous

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN)
SKIPPED = datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN)


@dataclass
class Row:
    choice: int


@dataclass(frozen=True)
class Frozen:
    part: object


class Named(NamedTuple):
    part: object


class Caseless(str):
    __slots__ = ()

    def __eq__(self, other):
        return self.lower() == other.lower() if isinstance(other, str) else NotImplemented

    def __hash__(self):
        return hash(self.lower())


KEYS = {  # each in ascending order, and the first equals the last
    "repeated hour": (REPEATED, REPEATED + timedelta(minutes=5), REPEATED.replace(fold=1)),
    "skipped hour": (SKIPPED.replace(fold=1), SKIPPED - timedelta(minutes=5), SKIPPED),
    "Windows path": (PureWindowsPath("A"), PureWindowsPath("B"), PureWindowsPath("a")),
    "own equality": (Caseless("A"), Caseless("B"), Caseless("a")),
}
WRAPPERS = {
    "alone": lambda key: key,
    "tuple": lambda key: (1, (key,)),
    "named tuple": Named,
    "record": Frozen,
    "frozenset": lambda key: frozenset([key]),
    "frozendict": lambda key: frozendict(part=key),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("kind", KEYS)
def test_lookup_follows_a_change_between_equal_keys(kind, wrapper):
    keys = [*map(WRAPPERS[wrapper], KEYS[kind])]
    assert keys[0] == keys[2]

    class Agenda(Machine):
        rows: Table[int, Row] = {}  # noqa: RUF012
        ordered = Index(rows, lambda row: keys[row.choice])

        def orders(self, choices: list[int]) -> list[list[int]]:
            row = self.rows[1]
            found = []
            for choice in choices:
                row.choice = choice
                found.append(list(self.ordered()))
            return found

    agenda = Agenda()
    agenda.rows = {1: Row(0), 2: Row(1)}
    guard_indexes(agenda)
    for choices in ([0, 0, 2, 2, 0, 2], [1, 1, 0, 2, 0]):
        assert agenda.orders(choices) == [[2, 1] if each == 2 else [1, 2] for each in choices]


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_ordinary_keys_are_compared_without_encoding(wrapper):
    times = (REPEATED.astimezone(UTC), REPEATED.replace(tzinfo=None), REPEATED.replace(hour=12))
    members = (Enum("Color", "RED").RED, StrEnum("Size", "SMALL").SMALL)
    others = (None, 1, 1.5, "a", Decimal(1), date(2026, 1, 1), PurePosixPath("a"), IPv4Address(1))
    for key in (*times, *members, *others):
        assert not is_ambiguous(WRAPPERS[wrapper](key)), key

"""``with_context`` calls a machine's method as a member would."""

import time
from dataclasses import dataclass
from uuid import UUID

import pytest

from clusterconsensus import InvalidChangeError, Machine, Refusal, SettingsError
from clusterconsensus.testing import with_context


@dataclass
class Stamp:
    time: float
    version: int
    token: int
    id: UUID


class Office(Machine, version=3, oldest_version=2):
    kept: list[int] = []  # noqa: RUF012

    def stamp(self) -> Stamp:
        context = self.context
        return Stamp(context.time, context.version, context.token, context.uuid())

    def keep(self, time: list[int], version: int = 0) -> list[int]:
        if not time:
            raise Refusal("empty")
        self.kept = time
        self.kept.append(version)
        return self.kept


def test_context_has_the_given_time_and_version():
    stamp = with_context(Office().stamp, time=0, version=2)()
    assert (stamp.time, stamp.version) == (0.0, 2)


def test_default_context_is_current_and_new_for_each_call():
    began = time.time()
    stamp = with_context(Office().stamp)
    first = stamp()
    second = stamp()
    assert began <= first.time <= time.time()
    assert first.version == 3
    assert first.token < second.token
    assert first.id != second.id


def test_arguments_and_results_are_copies_and_may_have_any_name():
    office = Office()
    numbers = [1]
    with_context(office.keep, time=5)(time=numbers, version=7).clear()
    assert (numbers, office.kept) == ([1], [1, 7])


def test_refusal_and_mistakes_raise():
    with pytest.raises(Refusal, match="empty"):
        with_context(Office().keep)([])
    with pytest.raises(InvalidChangeError, match="invalid arguments"):
        with_context(Office().keep)("one")
    with pytest.raises(SettingsError, match="from 2 to 3"):
        with_context(Office().stamp, version=1)
    with pytest.raises(TypeError, match="instance"):
        with_context(Office.stamp)

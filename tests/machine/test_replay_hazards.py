"""A member refuses the records with which a replay would differ."""

import functools
from dataclasses import dataclass
from datetime import date, datetime
from typing import Annotated

import attrs
import pytest
from pydantic import BaseModel, FutureDate, FutureDatetime, PastDate, computed_field, create_model

from clusterconsensus import Machine, SettingsError, query
from clusterconsensus.participant.validation import check_replicable


def saving(annotation):
    class Shop(Machine):
        rows: dict[str, list[annotation]] = {}  # noqa: RUF012

    return Shop()


def booking(annotation):
    return create_model("Booking", start=(annotation, ...))


@pytest.mark.essential
@pytest.mark.parametrize(
    "annotation", [FutureDatetime, FutureDate | None, Annotated[datetime, FutureDatetime()]]
)
def test_saved_date_that_must_be_in_the_future_is_refused(annotation):
    with pytest.raises(SettingsError, match=r"Shop\.rows .* Booking\.start .* self\.context\.time"):
        check_replicable(saving(booking(annotation)))


def test_future_date_is_refused_in_a_logged_call_but_not_in_a_query():
    wanted = booking(FutureDate)

    class Search(Machine):
        @query
        def find(self, booking: wanted) -> None: ...

    class Rooms(Search):
        def book(self, booking: wanted) -> None: ...

    check_replicable(Search())
    check_replicable(saving(booking(PastDate)))
    with pytest.raises(SettingsError, match=r"Rooms\.book could not be loaded"):
        check_replicable(Rooms())


def cart(decorate, annotation, cache=functools.cached_property):
    @decorate
    class Cart:
        prices: annotation

        @cache
        def total(self):
            return sum(self.prices)

    return Cart


class ModelCart(BaseModel):
    cents: int

    @computed_field
    @functools.cached_property
    def total(self) -> int:
        return self.cents


@dataclass(frozen=True)
class Priced[T]:
    price: T

    @functools.cached_property
    def total(self):
        return self.price


FROZEN = dataclass(frozen=True)


@pytest.mark.essential
@pytest.mark.parametrize(
    "record",
    [
        cart(dataclass, tuple[int, ...]),
        cart(FROZEN, list[int]),
        cart(attrs.define, tuple[int, ...]),
        cart(dataclass(eq=False), list[int], functools.cache),
        ModelCart,
        Priced[list[int]],
    ],
)
def test_cache_on_a_record_that_can_change_is_refused(record):
    with pytest.raises(SettingsError, match=r"\w\.total has a cache.* @property"):
        check_replicable(saving(record))


@pytest.mark.parametrize(
    "record",
    [
        cart(FROZEN, tuple[int, ...]),
        cart(attrs.frozen(cache_hash=True), frozendict[str, date]),
        cart(dataclass, list[int], property),
        Priced[tuple[Priced[int], ...]],
    ],
)
def test_record_without_a_stale_cache_is_accepted(record):
    check_replicable(saving(record))

"""The annotation of each part of a value is found, with little work for each value."""

from collections import namedtuple
from decimal import Decimal
from typing import Literal, Union

import msgspec
import pydantic
import pytest

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.codec import part_types
from clusterconsensus.codec.part_types import undeclared_keys
from clusterconsensus.jobs.tasks.conversion import Conversion
from clusterconsensus.machine.methods import json_numbers

Score = namedtuple("Score", "player points")


def counted(monkeypatch, module, name):
    """Return a list that gets the arguments of each call of a function."""
    calls = []
    function = getattr(module, name)

    def counting(*args, **named):
        calls.append(args)
        return function(*args, **named)

    monkeypatch.setattr(module, name, counting)
    return calls


@pytest.mark.essential
@pytest.mark.parametrize("array_like", [False, True])
def test_tagged_union_ranks_one_alternative_for_each_kind(monkeypatch, array_like):
    options = {"tag": True, "array_like": array_like}
    kinds = [msgspec.defstruct(f"E{n}", [(f"f{n}", int, 0)], **options) for n in range(20)]
    events = msgspec.to_builtins([kind() for kind in kinds] * 5)
    events.append(["E7", 0, 0] if array_like else {"type": "E7", "f8": 0})
    ranked = counted(monkeypatch, part_types, "_fit")
    assert undeclared_keys(events, Union[tuple(kinds)]) == [2 if array_like else "f8"]  # noqa: UP007
    assert len(ranked) == len(kinds) + 1


def test_union_without_a_common_tag_is_ranked_by_tags_and_keys():
    class Card(pydantic.BaseModel):
        kind: Literal["card"]
        number: int = 0

    class Basket(pydantic.BaseModel):
        kind: list[str] | str
        size: int = 0

    values = [{"kind": "card", "number": 1}, {"kind": ["a"], "size": 1}, {"kind": "b", "number": 1}]
    assert undeclared_keys(values, Card | Basket) == ["number"]


def test_sender_counts_the_items_of_an_untyped_named_tuple_like_a_worker_of_0_18():
    assert undeclared_keys([["ada", 3]], Score) == [0, 1]


def test_item_of_an_untyped_named_tuple_must_be_plain_data():
    conversion = Conversion("score", Score)
    assert conversion.load(conversion.convert(Score("ada", 3))) == Score("ada", 3)
    with pytest.raises(TypeError, match="its Decimal would arrive as plain data"):
        conversion.convert(Score("ada", Decimal(3)))


class Trip(msgspec.Struct):
    fare: Decimal
    track: list[float]


class Trips(Machine):
    def add(self, trip: Trip, track: list[float]) -> None: ...


def check_fare(fare):
    track = [number / 7 for number in range(100)]
    json = f'[["add", [{{"fare": {fare}, "track": {track}}}, {track}], {{}}]]'.encode()
    json_numbers.check_numbers(Trips(), msgspec.json.decode(json), json)


@pytest.mark.essential
@pytest.mark.parametrize("fare", ['"12.50"', "12.5"])
def test_floats_beside_a_decimal_are_not_examined(monkeypatch, fare):
    examined = counted(monkeypatch, json_numbers, "is_rounded")
    walked = counted(monkeypatch, json_numbers, "annotated_parts")
    check_fare(fare)
    assert not examined
    assert list[float] not in [annotation for _, annotation, _ in walked]
    with pytest.raises(InvalidChangeError, match="in argument 'trip' would be rounded"):
        check_fare("12.50000000000000000001")

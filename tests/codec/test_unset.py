"""The unset fields of models survive encoding, wherever the models are."""

import dataclasses
from collections import OrderedDict, deque
from datetime import datetime, timedelta, timezone
from enum import Enum
from typing import NamedTuple
from uuid import UUID

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, Field, RootModel

from clusterconsensus.codec.models import decode_as, encode_canonical
from clusterconsensus.codec.unset import Unset, find_unset, models_in, restore_unset


class Patch(BaseModel):
    model_config = ConfigDict(frozen=True)
    name: str | None = None
    city: str = Field("Oslo", alias="town")


class Outer(BaseModel):
    patch: Patch = Patch(name="default")
    note: str = ""


class Patches(RootModel[list[Patch]]):
    pass


@dataclasses.dataclass
class Holder:
    patch: Patch


class Renamed(msgspec.Struct, rename="camel", array_like=True):
    the_patch: Patch


class Pair(NamedTuple):
    count: int
    patch: Patch


class Colour(Enum):
    RED = 1


NAMED = Patch(name=None)
MOVED = Patch(town="Oslo")
TOKYO = datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=9)))

VALUES = [
    (NAMED, Patch),
    (Outer(), Outer),
    (Outer(patch=MOVED), Outer),
    ([NAMED, None, MOVED], list[Patch | None]),
    (deque([NAMED, MOVED]), deque[Patch]),
    (Patches([NAMED, MOVED]), Patches),
    ([NAMED, MOVED], Patches),
    (Holder(NAMED), Holder),
    ({"patch": NAMED}, Holder),
    (Renamed(NAMED), Renamed),
    (Pair(1, NAMED), Pair),
    ({1: NAMED, 2: MOVED}, dict[int, Patch]),
    (OrderedDict(b=NAMED, a=MOVED), OrderedDict[str, Patch]),
    ({str(UUID(int=1)): NAMED}, dict[UUID, Patch]),
    ({Colour.RED: NAMED}, dict[Colour, Patch]),
    ({TOKYO: NAMED}, dict[datetime, Patch]),
    ({(1, 2): NAMED, (2, 1): MOVED}, dict[tuple[int, int], Patch]),
    ({Patch(name="a"), Patch(town="b")}, set[Patch]),
]


def set_fields(value):
    return {path: model.model_fields_set for path, model in models_in(value)}


@pytest.mark.parametrize(("value", "annotation"), VALUES, ids=range(len(VALUES)))
def test_decoded_models_have_the_unset_fields_of_the_sent_ones(value, annotation):
    decoded = decode_as(encode_canonical(value), annotation)
    data = encode_canonical(decoded)
    assert set_fields(decoded) != set_fields(value)
    restore_unset(decoded, msgspec.json.decode(msgspec.json.encode(find_unset(value)), type=Unset))
    assert set_fields(decoded) == set_fields(value)
    assert encode_canonical(decoded) == data


def test_models_with_the_same_unset_fields_share_their_names():
    complete = Patch(name="a", town="b")
    assert find_unset([NAMED, complete, {"a": NAMED}]) == [(("city",), [(0,), (2, "a")])]
    assert find_unset([complete, 1, {"a": [2]}]) == []


def test_models_and_fields_that_the_reader_lacks_are_skipped():
    patch = Patch(name="a", town="b")
    restore_unset([patch], [(("gone", "city"), [(0,), (1,), (0, "gone")])])
    assert patch.model_fields_set == {"name"}


@pytest.mark.parametrize("step", [0, "", "name", "[1]", '{"/name": [[]]}', "\ud800"])
def test_step_that_names_no_member_of_a_set_is_skipped(step):
    patch = Patch(name="a", town="b")
    restore_unset({patch}, [(("city",), [(step,)])])
    assert patch.model_fields_set == {"name", "city"}

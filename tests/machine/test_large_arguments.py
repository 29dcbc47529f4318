"""A large argument is held in one decoded form at a time, and is still checked in full."""

import tracemalloc
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

from clusterconsensus import InvalidChangeError, Machine
from clusterconsensus.codec import MAX_NESTING, MsgpackCodec, NestingError, check_nesting
from clusterconsensus.machine import call
from clusterconsensus.runtime.change_encoder import ChangeEncoder

COUNT = 12_000


@dataclass
class Point:
    x: int
    y: Any


@dataclass
class Marker:
    x: int
    id: UUID = field(default_factory=uuid4)


class Pin(pydantic.BaseModel):
    x: int
    id: UUID = pydantic.Field(default_factory=uuid4)


class Chart(Machine):
    def pin(self, markers: list[Pin]) -> None: ...

    def draw(self, points: list[Point]) -> None: ...

    def mark(self, markers: list[Marker]) -> None: ...


def screened(change):
    codec = MsgpackCodec()
    codec.be_quiet()
    return ChangeEncoder(Chart(), codec, 2**22, lambda: 11).encode(change, "the call")


def peak_of(function, *arguments, **named):
    tracemalloc.start()
    try:
        function(*arguments, **named)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "record", "limit"), [("draw", Point(1, 2), 2), ("mark", Marker(1), 3.2)]
)
def test_checks_of_a_call_need_one_plain_and_one_typed_copy(name, record, limit):
    """A field with a factory also needs an index of the records, to find those that omit it."""
    change = [name, [[record] * COUNT], {}]
    plain = peak_of(msgspec.msgpack.decode, msgspec.msgpack.encode(change))
    assert peak_of(screened, change) < limit * plain
    assert peak_of(call, Chart(), getattr(Chart, name), change[1], {}) < limit * plain


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mark", "pin"])
def test_large_call_still_logs_an_omitted_id(name):
    markers = [*[Marker(1)] * 2_000, {"x": 2}]
    _, _, named = msgspec.msgpack.decode(screened([name, [], {"markers": markers}]))
    assert named["markers"][-1].keys() == {"x", "id"}


def test_one_changed_record_among_many_is_refused():
    with pytest.raises(InvalidChangeError, match=r"points\[20\]\.y \(Decimal\) would change"):
        call(Chart(), Chart.draw, [[*[Point(1, 2)] * 20, Point(1, Decimal(2))]], {})


def test_many_flat_dicts_count_towards_the_nesting_limit():
    value = [{"x": number} for number in range(COUNT)]
    for _ in range(MAX_NESTING - 2):
        value = [value]
    check_nesting(value)
    with pytest.raises(NestingError):
        check_nesting([value])

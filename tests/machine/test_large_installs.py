"""A large snapshot is decoded in pieces, with the same result and the same errors as in one."""

import gc
import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from random import Random
from typing import Annotated, Any, Generic, NewType, TypedDict, TypeVar

import msgspec
import pydantic
import pytest

from clusterconsensus import Machine
from clusterconsensus.codec import outline
from clusterconsensus.machine.snapshots import loader
from tests.machine.helpers import Account, Bank, exact, holding, restarted, untyped

T = TypeVar("T")
PIECE_BYTES = 200
MANY = range(300)


@dataclass(frozen=True)
class Line:
    sku: str
    cents: int = 0


class Row(msgspec.Struct, array_like=True):
    sku: str


class Model(pydantic.BaseModel):
    sku: str
    cents: int = 0


class Shelf(msgspec.Struct, frozen=True, tag=True, rename="upper"):
    lines: list[Line]


@dataclass
class Depot:
    name: str
    shelf: Shelf | None
    index: dict[str, int]


class Listing(TypedDict):
    lines: list[Line]


@dataclass
class Counted:
    lines: list[Line]
    count: int = 0

    def __post_init__(self):
        self.count = len(self.lines)


@dataclass
class Box(Generic[T]):
    content: list[T]


@dataclass
class LineBox(Box[Line]):
    pass


class Catalogue(pydantic.BaseModel):
    models: list[Model]


@dataclass
class Bounded:
    lines: Annotated[list[Line], msgspec.Meta(min_length=1)]


LINES = [Line(f"sku-{n}", n) for n in MANY]
DIVISIBLE = [
    (dict[str, Line], {line.sku: line for line in LINES}),
    (dict[Line, int], dict.fromkeys(LINES, 1)),
    (Mapping[int, Row], {n: Row("x") for n in MANY}),
    (list[Model], [Model(sku="x") for _ in MANY]),
    (Sequence[Line] | None, LINES),
    (tuple[Line, ...], tuple(LINES)),
    (set[tuple[int, str]], {(n, "x") for n in MANY}),
    (frozenset[Line], frozenset(LINES)),
    (NewType("Lines", list[Line]), LINES),
    (dict[tuple[int, int], list[Line] | int], {(0, 0): 1, (0, 1): LINES, (0, 2): 2}),
    (list[dict[str, list[Line]]], [{}, {"a": LINES[:150], "b": []}, {"c": LINES[150:]}]),
    (Any, {"a": [[n, "x"] for n in MANY], "b": tuple(MANY)}),
    (dict, {(n, n): 0.5 for n in MANY}),
    (Depot, Depot("d", Shelf(LINES), {str(n): n for n in MANY})),
    (Listing, {"lines": LINES}),
]
INDIVISIBLE = [
    (Counted, Counted(LINES)),
    (Box[Line], Box(LINES)),
    (LineBox, LineBox(LINES)),
    (Bounded, Bounded(LINES)),
    (Catalogue, Catalogue(models=[Model(sku="x") for _ in MANY])),
    (tuple[list[int], str], (list(MANY), "x")),
    (set[Any], {tuple(MANY), 1}),
    (dict[str, bytes], {"k" * 999: bytes(999), "": b""}),
]


@pytest.fixture
def decoded_sizes(monkeypatch):
    """Make the pieces small, and collect the size of each one that is decoded."""
    sizes, decode = [], loader.decode_as
    monkeypatch.setattr(outline, "PIECE_BYTES", PIECE_BYTES)
    monkeypatch.setattr(
        loader, "decode_as", lambda data, kind: sizes.append(len(data)) or decode(data, kind)
    )
    return sizes


def installed(snapshot, annotation):
    machine = holding(annotation, None)
    machine.install(io.BytesIO(snapshot))
    return machine


def outcome(snapshot, annotation):
    try:
        return repr(installed(snapshot, annotation).value)
    except (TypeError, ValueError, msgspec.MsgspecError) as error:
        return f"{type(error).__name__}: {error}"


@pytest.mark.parametrize(("annotation", "value"), DIVISIBLE)
def test_large_value_is_restored_from_small_pieces(decoded_sizes, annotation, value):
    machine = holding(annotation, value)
    after = restarted(machine)
    assert (type(after.value), after.value) == (type(value), value)
    assert after.snapshot() == machine.snapshot()
    assert max(decoded_sizes) < 2 * PIECE_BYTES < sum(decoded_sizes)


@pytest.mark.parametrize(("annotation", "value"), INDIVISIBLE)
def test_value_that_cannot_be_divided_is_restored(decoded_sizes, annotation, value):
    snapshot = msgspec.msgpack.encode({"value": value}, enc_hook=Model.model_dump)
    assert installed(snapshot, annotation).value == value


@pytest.mark.slow
@pytest.mark.parametrize("piece_bytes", [1, 9, 60])
def test_random_states_are_restored_exactly_from_pieces(monkeypatch, piece_bytes):
    monkeypatch.setattr(outline, "PIECE_BYTES", piece_bytes)
    for seed in range(20):
        rng, made, bank = Random(seed), [], Bank()
        for number in range(rng.randrange(20)):
            bank.accounts[number] = bank.newest = Account(1, [untyped(rng, made)])
            bank.rates.add(rng.choice([number, number + 0.5]))
        bank.notes = untyped(rng, made)
        assert exact(vars(restarted(bank)), {}) == exact(vars(bank), {}), seed


def test_records_of_another_version_are_adapted_in_pieces(decoded_sizes):
    newer = make_dataclass("Line", [("sku", str), ("cents", int, 0), ("note", str, "none")])
    after = installed(
        holding(dict[str, list[Line]], {"a": LINES}).snapshot(), dict[str, list[newer]]
    )
    assert after.value == {"a": [newer(line.sku, line.cents) for line in LINES]}
    assert max(decoded_sizes) < 2 * PIECE_BYTES


def test_loss_of_a_large_field_is_refused(decoded_sizes):
    older = make_dataclass(
        "Book", [("name", str), ("lines", list[int], field(default_factory=list))]
    )
    snapshot = holding(older, older("b", list(MANY))).snapshot()
    with pytest.raises(TypeError, match="Book has no field 'lines', so its value would be lost"):
        installed(snapshot, make_dataclass("Book", [("name", str)]))


def test_large_renamed_attribute_is_refused(decoded_sizes):
    class Renamed(Machine):
        numbers: list[int] = []  # noqa: RUF012

    with pytest.raises(TypeError, match="seems to have been renamed to 'numbers'"):
        Renamed().install(io.BytesIO(holding(list[int], list(MANY)).snapshot()))
    assert max(decoded_sizes) < 2 * PIECE_BYTES


def test_error_names_the_position_in_the_whole_value(decoded_sizes):
    snapshot = holding(Any, {"a": [*MANY, "text"]}).snapshot()
    with pytest.raises(TypeError, match=r"Holder.value cannot be loaded.*`\$\[\.\.\.\]\[300\]`"):
        installed(snapshot, dict[str, list[int]])


@pytest.mark.slow
def test_corrupt_snapshot_has_the_same_outcome_in_pieces(monkeypatch):
    snapshot = holding(Depot, Depot("d", Shelf(LINES[:40]), {"a": 1})).snapshot()
    rng, errors = Random(0), set()
    for _ in range(300):
        data, place = bytearray(snapshot), rng.randrange(len(snapshot))
        data[place : place + rng.choice([0, 1, 1, 9999])] = rng.randbytes(rng.randrange(2))
        whole = outcome(data, Depot)
        with monkeypatch.context() as patch:
            patch.setattr(outline, "PIECE_BYTES", 50)
            assert outcome(data, Depot) == whole, data
        errors.add(whole.partition(":")[0])
    assert {"TypeError", "DecodeError"} <= errors


def test_failed_install_keeps_the_state_and_leaves_no_callback():
    machine, callbacks = holding(list[int], [1]), gc.callbacks.copy()
    with pytest.raises(TypeError):
        machine.install(io.BytesIO(holding(str, "text").snapshot()))
    assert (machine.value, gc.callbacks) == ([1], callbacks)


def test_install_does_not_change_what_the_application_has_read():
    machine = holding(dict[int, list[int]], {n: [n] for n in range(5000)})
    read = machine.value
    machine.install(io.BytesIO(holding(dict, {}).snapshot()))
    assert (machine.value, read) == ({}, {n: [n] for n in range(5000)})


def test_new_attribute_that_cannot_hold_the_removed_data_is_no_renaming():
    class Replaced(Machine):
        names: list[str] = []  # noqa: RUF012

    machine = Replaced()
    machine.install(io.BytesIO(holding(list[int], [1]).snapshot()))
    assert machine.names == []

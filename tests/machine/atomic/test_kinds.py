"""The undo and the check for changes reach into every kind of container and record."""

# ruff: noqa: RUF012

import os
import sys
from collections.abc import Mapping, MutableSequence
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

import pytest

from clusterconsensus import Context, Machine, Refusal, Table
from clusterconsensus.feature_levels import KINDS_LEVEL
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.atomic.undo_log import MIN_BULK
from clusterconsensus.machine.protection.shallow_copy import ShallowCopy
from tests.harness.commands import process_output
from tests.harness.ports import free_ports
from tests.harness.processes import ROOT
from tests.system.cluster_lifecycle.releases import RELEASES, unpacked


@dataclass
class Room:
    guests: int = 0


@dataclass
class Box[T]:
    value: T


@dataclass(frozen=True)
class Sealed[T]:
    value: T


type Guests = Table[str, int]
type ByName[T] = Table[str, T]


class Hotel(Machine, atomic_since=1):
    rooms: frozendict[str, Room] = frozendict(blue=Room())
    floors: Mapping[str, MutableSequence[int]] = {"first": []}
    guests: Guests = {}
    boxes: ByName[Box[int]] = {}
    sealed: Annotated[ByName[Sealed[list[int]]], "documented"] = {"a": Sealed([])}
    labels: Table[int, Sealed[frozendict[str, str]]] = {}

    def pack(self) -> None:
        self.boxes["a"] = Box[int](0)

    def enter(self, guests: int) -> int:
        self.rooms["blue"].guests += guests
        self.floors["first"].append(guests)
        self.guests["ada"] = guests
        self.sealed["a"].value.append(guests)
        for box in self.boxes.values():
            box.value += guests
        if guests > 4:
            raise Refusal("too many")
        return self.rooms["blue"].guests


@pytest.mark.essential
def test_failed_call_is_undone_in_every_kind_of_attribute():
    hotel = Hotel()
    hotel.pack()
    hotel.enter(1)
    before = hotel.snapshot()
    with pytest.raises(Refusal):
        hotel.enter(9)
    assert hotel.snapshot() == before
    assert hotel.boxes == {"a": Box(1)}


def test_aliases_are_tables_and_only_immutable_rows_need_no_saving():
    plan = plan_of(Hotel)
    assert plan.tables == ("guests", "boxes", "sealed", "labels")
    assert plan.flat == {"guests", "labels"}
    assert plan.level_10_flat == {"guests"}


@pytest.mark.parametrize("annotation", [Guests | None, list[Guests], ByName[Guests]])
def test_alias_of_a_table_is_refused_inside_another_type(annotation):
    class Inner(Machine, atomic_since=1):
        rows: annotation = None

    with pytest.raises(TypeError, match="only as its outermost type"):
        plan_of(Inner)


def test_old_entry_keeps_its_change_inside_a_frozendict():
    hotel = Hotel()
    context = Context(sequence=1, index=0, time=0, session=0, level=KINDS_LEVEL - 1)
    with pytest.raises(Refusal):
        hotel.apply(["enter", [9], {}], context)
    assert (hotel.rooms["blue"].guests, hotel.floors) == (9, {"first": []})


def test_check_restores_a_change_inside_a_frozendict():
    hotel = Hotel()
    copy = ShallowCopy(hotel)
    hotel.rooms["blue"].guests = 3
    for undo in copy.changes():
        undo()
    assert hotel.rooms["blue"].guests == 0


PROGRAM = """
import contextlib, dataclasses, sys
from clusterconsensus import Machine, Member, Refusal, Settings, sync

@dataclasses.dataclass
class Room:
    guests: int = 0

class Hotel(Machine, atomic_since=1):
    rooms: frozendict[str, Room] = frozendict(blue=Room())

    def enter(self, guests: int) -> int:
        self.rooms["blue"].guests += guests
        if guests > 4:
            raise Refusal("too many")
        return self.rooms["blue"].guests

with sync.Participant(
    cluster="hotel",
    member=Member("a", sys.argv[2]),
    state=Hotel(),
    directory=sys.argv[1],
    settings=Settings(snapshot_on_close=False),
) as member:
    if sys.argv[3] == "new":
        member.init_master()
    member.wait_for_master()
    member.call(Hotel.enter, 1, timeout=60)
    with contextlib.suppress(Refusal):
        member.call(Hotel.enter, 10 ** int(sys.argv[4]), timeout=60)
    print(member.read(lambda hotel: hotel.rooms["blue"].guests))
"""


@pytest.mark.slow
@pytest.mark.needs("git")
def test_log_of_level_10_keeps_its_change_inside_a_frozendict(tmp_path, tmp_path_factory):
    def guests_after(source, *arguments):
        command = [sys.executable, "-c", PROGRAM, tmp_path, f"127.0.0.1:{port}", *arguments]
        return int(process_output(command, env=os.environ | {"PYTHONPATH": str(source)}))

    [port] = free_ports(1)
    assert guests_after(unpacked(RELEASES[10], tmp_path_factory), "new", "1") == 11
    assert guests_after(ROOT / "src", "old", "2") == 12


@dataclass
class Discreet:
    guests: int = 0

    def __getattribute__(self, name):
        value = object.__getattribute__(self, name)
        return dict(value) if name == "__dict__" else value


@pytest.mark.parametrize("kind", [Room, Discreet])
@pytest.mark.parametrize("count", [1, MIN_BULK])
@pytest.mark.parametrize("replaces_dict", [False, True])
def test_failed_call_gives_records_their_own_attributes_back(kind, count, replaces_dict):
    class Wing(Machine, atomic_since=1):
        rooms: list[kind] = []

        def enter(self) -> None:
            if replaces_dict:
                self.rooms[0].__dict__ = {"guests": 1}
            self.rooms[0].guests = 2
            raise Refusal("too many")

    wing = Wing()
    wing.rooms += [kind() for _ in range(count)]
    attributes = object.__getattribute__(wing.rooms[0], "__dict__")
    with pytest.raises(Refusal):
        wing.enter()
    assert wing.rooms == [kind()] * count
    assert object.__getattribute__(wing.rooms[0], "__dict__") is attributes


def test_constants_are_no_attributes_of_the_state():
    class Priced(Hotel):
        RATES: Final = {"blue": 80}
        FEES: Final[list[int]] = [5]
        TAXES: ClassVar[list[int]] = [7]

    assert plan_of(Priced).gated == plan_of(Hotel).gated

"""A workload can pass every argument that ``call`` accepts."""

from collections import deque
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import PurePosixPath
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import BaseModel

from clusterconsensus import Machine
from clusterconsensus.simulation import OwnWorkload, check_state, draw, run


class Draft(BaseModel):
    text: str


@dataclass
class Order:
    item: str
    id: UUID = field(default_factory=uuid4)


class Room(Machine):
    last: str = ""

    def say(self, drafts: list[Draft], path: PurePosixPath, recent: deque[int], *, by: IPv4Address):
        self.last = f"{drafts[0].text} {path.name} {recent.pop()} {by.version}"
        return self.last

    def order(self, order: Order) -> UUID:
        self.last = str(order.id)
        return order.id


def any_call(rng):
    if rng.random() < 0.5:
        return ["order", [{"item": "apple"}], {}]
    arguments = [[Draft(text=str(rng.randrange(9)))], PurePosixPath("/a"), deque([1])]
    return ["say", arguments, {"by": IPv4Address("192.0.2.1")}]


@pytest.mark.slow
def test_state_check_applies_models_and_omitted_fields():
    found = check_state(Room, any_call, changes=20, hash_seeds=(0,))
    assert (found.found, found.not_checked) == ((), ())
    assert "apply raised for 0 of them" in found.checked[0]


@pytest.mark.slow
def test_simulated_cluster_applies_models_and_omitted_fields():
    applied = set()

    class Observed(Room):
        def __setattr__(self, name, value):
            super().__setattr__(name, value)
            applied.add(str(value)[1:] if name == "last" else "")

    plan = msgspec.structs.replace(draw(1), seconds=2.0)
    assert run(plan, workload=OwnWorkload(Observed, any_call)).violation is None
    assert " a 1 4" in applied
    assert any(each.count("-") == 4 for each in applied)

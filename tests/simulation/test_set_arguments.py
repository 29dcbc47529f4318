"""The order of a set in a workload's change affects neither ``check_state`` nor a seed."""

import itertools
from dataclasses import dataclass
from random import Random

import pytest
from pydantic import BaseModel

from clusterconsensus import Machine
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.simulation import check_state
from clusterconsensus.simulation.machine_calls import as_submitted
from clusterconsensus.simulation.state_checks import load_state
from clusterconsensus.simulation.state_checks.apply import draw
from clusterconsensus.simulation.workloads import OwnWorkload
from clusterconsensus.state import Context

COLLIDING = (0, 8, 16)
"""Numbers whose order in a set is that of their insertion."""


class Label(BaseModel, frozen=True):
    number: int
    colour: str = "red"

    def __hash__(self):
        return self.number


@dataclass
class Ticket:
    tags: frozenset[int]


class Desk(Machine):
    def tag(self, tags: set[int]) -> int:
        return len(tags)

    def file(self, tickets: list[Ticket]) -> int:
        return len(tickets[0].tags)

    def label(self, tags: set[int], label: Label) -> int:
        return len(tags) * len(label.model_fields_set)

    def name(self, names: set[str], labels: frozenset[Label]) -> int:
        return len(names)


def label_of(number):
    return Label(number=number)


CHANGES = {
    "set": lambda items: ["tag", [set(items)], {}],
    "in a record": lambda items: ["file", [], {"tickets": [Ticket(frozenset(items))]}],
    "of models": lambda items: ["name", [{"a", "b", "c"}, frozenset(map(label_of, items))], {}],
    "beside a model": lambda items: ["label", [set(items)], {"label": Label(number=1)}],
}


def encodings(state, make):
    codec = MsgpackCodec()
    codec.be_quiet()
    changes = map(make, itertools.permutations(COLLIDING))
    return {codec.encode_change(as_submitted(state, codec, each)) for each in changes}


@pytest.mark.essential
@pytest.mark.parametrize("name", CHANGES)
def test_equal_sets_give_the_same_call(name):
    [data] = encodings(Desk(), CHANGES[name])
    assert Desk().apply(MsgpackCodec().decode_change(data), Context(1, 0, 0.0, 0)) == 3


def test_equal_sets_give_the_same_change_of_another_state():
    assert len(encodings(object(), lambda items: {"add": set(items)})) == 1


@pytest.mark.essential
def test_check_and_simulation_sort_the_sets_of_a_workload():
    def numbers(rng):
        return CHANGES["set"](rng.sample(COLLIDING, 3))

    assert len(set(draw(numbers, load_state(Desk), 1, 10))) == 1
    workload = OwnWorkload(Desk, numbers, codec=object())
    workload.make_state()
    assert {tuple(workload.next(Random(seed))[1][0]) for seed in range(10)} == {COLLIDING}


def test_custom_codec_of_another_state_gets_the_set():
    assert as_submitted(object(), object(), {1, 2}) == {1, 2}


def any_call(rng):
    labels = frozenset([Label(number=1), Label(number=2, colour="blue"), Label(number=3)])
    return ["name", [set(rng.sample(["vip", "bug", "billing", "login"], 3)), labels], {}]


@pytest.mark.slow
def test_workload_with_sets_passes_with_another_hash_seed():
    findings = check_state(Desk, any_call, changes=10, hash_seeds=(1,))
    assert findings.ok, findings.describe()
    assert not findings.not_checked

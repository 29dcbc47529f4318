"""Both checks of the state suite detect a faulty state. The examples have correct ones."""

import random
from typing import Any

import pytest

from clusterconsensus import Context
from clusterconsensus.state import Readable
from clusterconsensus.testing import StateSuite, examine


def roll(rng: random.Random) -> Any:
    return ["roll", rng.randrange(6)]


class Dice:
    """A state that uses random numbers, so members disagree."""

    def __init__(self) -> None:
        self.sum = 0

    def apply(self, change: Any, context: Context) -> int:
        self.sum += random.randrange(1000)
        return self.sum

    def snapshot(self) -> bytes:
        return b"%d" % self.sum

    def install(self, snapshot: Readable) -> None:
        self.sum = int(snapshot.read())


class Wrong(StateSuite):
    state = staticmethod(lambda: Dice())  # no process can import it, which saves some seconds
    change = roll
    changes = 20
    seeds = 3


@pytest.mark.parametrize(
    ("check", "said"),
    [
        ("test_it_is_a_state_machine", "random.randrange, a source of random numbers"),
        ("test_clusters_of_it_agree", "seed 0: "),
    ],
)
def test_suite_detects_nondeterministic_state(check: str, said: str) -> None:
    (finding,) = examine(Wrong, only=check)
    assert finding.rule == check
    assert said in finding.seen


def test_suite_reports_missing_state_attribute() -> None:
    (finding,) = examine(StateSuite, only="test_it_is_a_state_machine")
    assert finding.seen == "StateSuite has no attribute state"

"""A large value is loaded in pieces, in which its mismatches must count as they did when saved."""

from dataclasses import dataclass
from typing import TypedDict

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.base import snapshot_at
from tests.machine.helpers import holding
from tests.machine.linked import installed


@dataclass
class Order:
    item: str


class Ticket(TypedDict):
    order: Order
    tags: list[str]


def test_large_typed_dict_that_lacks_a_key_and_has_another_mismatch_is_loaded():
    tickets = [{"order": None, "tags": []}, {"tags": ["x" * 40_000, "y" * 40_000, None]}]
    data = snapshot_at(holding(list[Ticket], tickets), FEATURE_LEVEL)
    assert installed(holding(list[Ticket], None), data).value == tickets

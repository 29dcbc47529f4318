"""The records and the pace of calls, which are the same for both libraries."""

from collections.abc import MutableMapping
from dataclasses import dataclass

import msgspec

FILL_STEP = 2_000
CALL_PAUSE_SECONDS = 0.01
"""The pause between two calls. A call is timed from when it was due."""
PATIENCE_SECONDS = 300.0


@dataclass
class Order:
    customer: str
    cents: int
    items: list[str]
    paid: int = 0


def add_orders(orders: MutableMapping[int, Order]) -> None:
    """Add the next ``FILL_STEP`` orders, decoded from plain data that omits a default."""
    for number in range(len(orders), len(orders) + FILL_STEP):
        fields = {
            "customer": f"customer {number}",
            "cents": number % 9973,
            "items": [f"item {number % 500}"],
        }
        orders[number] = msgspec.convert(fields, Order)

"""Versions of one application, made by editing its source. Runs on released libraries, too."""

import sys
from types import ModuleType

from tests.support.old_rule import IMPORT_EDIT

SOURCE = """
from dataclasses import dataclass
from clusterconsensus import Machine

FEE = 1

@dataclass
class Order:
    cents: int
    note: str = "none"

class Shop(Machine):
    orders: list[Order] = []
    total: int = 5

    def place(self, order: Order, copies: int = 1) -> None:
        self.orders += [order] * copies

    def pay(self, cents: int, rebate: int) -> None:
        self.total += cents - rebate + FEE

    def count(self) -> int:
        return len(self.orders)
"""


def version(*edits):
    """Return the application after replacing each odd argument by the next one."""
    source = SOURCE
    for old, new in zip(edits[::2], edits[1::2], strict=True):
        assert old in source
        source = source.replace(old, new)
    module = sys.modules["shop_application"] = ModuleType("shop_application")
    exec(source, vars(module))
    return module


def released_version(*edits):
    """Return a ``version`` that can use the data of a release."""
    return version(*IMPORT_EDIT, *edits)


async def trade(shop, app):
    """Call every method. Afterwards ``summary`` returns ``TRADED``."""
    await shop.call(app.Shop.place, app.Order(7, "gift"))
    await shop.call(app.Shop.pay, 10, 3)
    await shop.submit(["place", [{"cents": 8}], {}])
    await shop.call(app.Shop.count)


def summary(state):
    return [(order.cents, order.note) for order in state.orders], state.total


TRADED = ([(7, "gift"), (8, "none")], 13)

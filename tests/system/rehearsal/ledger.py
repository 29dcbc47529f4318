"""Compares what was acknowledged with what the clusters hold and the jobs have done.

Each check reports a fault once. Losses are returned as the times of their acknowledgements.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping

from tests.system.rehearsal.shop.layout import NET_PRICE, TAX


class Keys:
    """The latest acknowledged version of each key. A key's versions only grow."""

    def __init__(self, count: int) -> None:
        self.acknowledged = dict.fromkeys(range(count), (0, 0.0))
        """The version and its time, by key."""

    def lost(self, stored: Mapping[int, int], read_from: float) -> list[float]:
        """Check the versions that were read after the time ``read_from``."""
        lost = {
            key: time
            for key, (version, time) in self.acknowledged.items()
            if time < read_from and stored.get(key, -1) < version
        }
        for key in lost:
            self.acknowledged[key] = (stored.get(key, -1), 0.0)
        return list(lost.values())


class Count:
    """A counter whose increments return its value, so that each value belongs to one request."""

    def __init__(self) -> None:
        self._times: dict[int, float] = {}
        self._lost: list[float] = []
        self._checked = 0
        self.unknown = 0
        """How many increments have failed since the last check, and may have been applied."""

    def acknowledge(self, value: int, time: float) -> None:
        """Record an increment. If its value was returned before, the earlier one is lost."""
        if value in self._times:
            self._lost.append(self._times[value])
        self._times[value] = time

    def lost(self, total: int, read_from: float) -> list[float]:
        """Check the total that was read after the time ``read_from``."""
        above = [each for each, time in self._times.items() if each > total and time < read_from]
        lost, self._lost = self._lost + [self._times.pop(each) for each in above], []
        return lost

    def repeated(self, total: int) -> int:
        """Count the values that no request explains. Requests up to the total must have ended."""
        unexplained = sum(each not in self._times for each in range(self._checked + 1, total + 1))
        repeated = max(0, unexplained - self.unknown)
        self._checked, self.unknown = total, 0
        return repeated


class Prices:
    """The prices of the sales, which show whether the fix is in force: it adds the tax."""

    def __init__(self) -> None:
        self.sales = 0
        self.deployed_at = math.inf
        """When the last member was started with the fix. No earlier sale may have the tax."""
        self.fixed_at = math.inf
        """When a sale first had the tax. All sales that are sent later must have it."""
        self._wrong = 0

    def acknowledge(self, price: int, sent: float, time: float) -> None:
        """Record a sale."""
        self.sales += 1
        if price == NET_PRICE + TAX and time > self.deployed_at:
            self.fixed_at = min(self.fixed_at, time)
        elif price != NET_PRICE or sent > self.fixed_at:
            self._wrong += 1

    def wrong(self) -> int:
        """Count the sales with a wrong price."""
        wrong, self._wrong = self._wrong, 0
        return wrong


class Work:
    """The lines that jobs and lock holders append to a file: a kind and a number."""

    def __init__(self, tick_seconds: int) -> None:
        self.orders: dict[int, float] = {}
        """When each order that has not been checked was acknowledged."""
        self._tick_seconds = tick_seconds
        self._runs: Counter[tuple[str, int]] = Counter()
        self._last_tick = self._checked_tick = 0
        self._token = 0
        self._faults: Counter[str] = Counter()

    def read(self, lines: Iterable[str]) -> None:
        """Record further lines."""
        for line in lines:
            kind, number = line.split()[0], int(line.split()[1])
            if kind in ("enter", "leave"):
                is_newest = number > self._token if kind == "enter" else number == self._token
                self._faults["overlap"] += not is_newest
                self._token = max(self._token, number)
                continue
            self._faults["repeated"] += (kind, number) in self._runs
            self._runs[kind, number] += 1
            if kind == "tick":
                self._checked_tick = self._checked_tick or number
                self._last_tick = max(self._last_tick, number)

    def waiting(self, before: float) -> list[int]:
        """Return the orders that were acknowledged before a time, and have not run."""
        return [
            order
            for order, time in self.orders.items()
            if time < before and ("order", order) not in self._runs
        ]

    def lost(self, before: float) -> list[float]:
        """Give up the orders that are still waiting."""
        return [self.orders.pop(order) for order in self.waiting(before)]

    def has_ticked(self, since: float) -> bool:
        """Return whether a tick has run that was due at or after a Unix time."""
        return self._last_tick >= since

    def missed_ticks(self) -> int:
        """Count the ticks before the latest that have not run."""
        due = range(self._checked_tick, self._last_tick, self._tick_seconds)
        self._checked_tick = self._last_tick
        return sum(("tick", tick) not in self._runs for tick in due)

    def repeated(self) -> int:
        """Count the further runs of orders and ticks."""
        return self._faults.pop("repeated", 0)

    def overlaps(self) -> int:
        """Count the accesses under the lock that a resource would reject for their token."""
        return self._faults.pop("overlap", 0)

"""The tutorial's class, with what the steps of ``life`` need."""

import os
import time

from clusterconsensus import Machine, query

time.sleep(int(os.environ.get("TILL_START_SECONDS", "0")))  # stands for loading a large state


class Till(Machine):
    orders: dict[int, int] = {}  # noqa: RUF012 (each instance gets its own copy)
    notes: dict[str, bytes] = {}  # noqa: RUF012

    def order(self, number: int) -> int:
        """Give each order its own count, which shows a lost or doubled call even after an error."""
        self.orders[number] = self.orders.get(number, 0) + 1
        return self.orders[number]

    def note(self, name: str, content: bytes) -> None:
        self.notes[name] = content

    @query
    def counts(self, first: int, end: int) -> list[int]:
        return [self.orders.get(number, 0) for number in range(first, end)]

    @query
    def has_note(self, name: str) -> bool:
        return name in self.notes

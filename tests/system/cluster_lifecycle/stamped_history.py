"""The history of ``member`` as a class whose results no second run of a call could repeat.

A ``Group`` runs a copy of this file, which ``kills.edited`` may extend at the two comments.
"""

import os
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

from clusterconsensus import Machine, Table

NO_ROWS: dict[Any, Any] = {}
PAGES = 48
PAGE_BYTES = 4096
"""All pages need about twelve parts, and so several syncs."""


@dataclass
class Map:
    values: dict[str, str | None] = field(default_factory=dict)


class History(Machine):
    changes: Table[int, list[Any]] = NO_ROWS
    stamps: Table[int, str] = NO_ROWS
    pages: Table[int, bytes] = NO_ROWS
    map: Map = Map()
    # further attributes

    def enter(self, change: list[Any]) -> Any:
        place = len(self.changes) + 1
        self.changes[place] = change
        match change:
            case ["put", key, value]:
                previous = self.map.values.get(key)
                self.map.values[key] = value
                return previous
            case ["cas", key, old, new]:
                if is_swapped := self.map.values.get(key) == old:
                    self.map.values[key] = new
                return is_swapped
        clerk = next(iter({f"clerk-{number}" for number in range(20)}))
        stamp = f"{uuid4()} {datetime.now(UTC)} {time.monotonic_ns()} {clerk}"
        if place % 8 == 0:
            self.pages.update({number: os.urandom(PAGE_BYTES) for number in range(PAGES)})
            stamp += " in parts"
        # further statements
        self.stamps[place] = stamp
        return [place, stamp]

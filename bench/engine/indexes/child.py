"""The child process of ``indexes``. Its arguments are the number of rows, and one of ``KINDS``."""

import asyncio
import itertools
import os
import random
import sqlite3
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from bench.engine.cluster.child import serve
from bench.support.figures import resident_bytes
from bench.support.processes import Command, die_with_parent
from clusterconsensus import Context, Index, Machine, Table, query
from clusterconsensus.machine.indexes.catalog import guard_indexes
from clusterconsensus.util.memory import long_lived_allocations

SIZE = int(sys.argv[-2])
IS_FROZEN = sys.argv[-1] == "frozen"
SELLERS = SIZE // 100
CONTEXT = Context(sequence=1, index=0, time=0.0, session=1, version=1)
RNG = random.Random(1)

type Operations = dict[str, Callable[[], object]]


@dataclass(frozen=IS_FROZEN)
class Lot:
    seller: str
    ends: float


class House(Machine):
    lots: Table[int, Lot] = {}  # noqa: RUF012
    ending = Index(lots, lambda lot: lot.ends)
    by_seller = Index(lots, lambda lot: (lot.seller, lot.ends))

    def add(self, number: int, seller: str, ends: float) -> None:
        self.lots[number] = Lot(seller, ends)

    def move(self, number: int, ends: float) -> None:
        if IS_FROZEN:
            self.lots[number] = Lot(self.lots[number].seller, ends)
        else:
            self.lots[number].ends = ends

    def expire(self) -> None:
        for number in self.ending(limit=1):
            del self.lots[number]

    @query
    def offers(self, seller: str, limit: int) -> list[Lot]:
        return list(self.by_seller(seller, limit=limit).values())


def _seller() -> str:
    return f"seller{RNG.randrange(SELLERS)}"


def _rows(numbers: Iterator[int]) -> Iterator[tuple[int, str, float]]:
    return ((number, _seller(), RNG.random()) for number in numbers)


def _timed(operations: Operations) -> dict[str, float]:
    """Return the microseconds of each operation, in the best of several runs."""
    return {
        name: 1000 * min(timeit.repeat(each, timer=time.process_time, number=1000, repeat=5))
        for name, each in operations.items()
    }


async def _built(build: Callable[[], object]) -> dict[str, float]:
    """Build the indexes in a thread, as a member does, while the event loop tries to run."""
    memory, began, longest = resident_bytes(os.getpid()), time.process_time(), 0.0
    building = asyncio.ensure_future(asyncio.to_thread(build))
    while not building.done():
        before = time.process_time()
        await asyncio.sleep(0.005)
        longest = max(longest, time.process_time() - before)
    building.result()
    return {
        "build": time.process_time() - began,
        "build_pause": 1000 * longest,
        "memory": (resident_bytes(os.getpid()) - memory) / SIZE,
    }


async def our_costs() -> dict[str, float]:
    """Return the figures of a class."""
    house = House()
    rows = _rows(itertools.count())
    house.lots.update((number, Lot(*lot)) for number, *lot in itertools.islice(rows, SIZE))

    def apply(name: str, *arguments: Any) -> None:
        house.apply([name, arguments, {}], CONTEXT)

    def build() -> None:
        with long_lived_allocations():
            guard_indexes(house)

    return await _built(build) | _timed(
        {
            "add": lambda: apply("add", *next(rows)),
            "move": lambda: apply("move", RNG.randrange(SIZE), RNG.random()),
            "expire": lambda: apply("expire"),
            "find": lambda: house.offers(_seller(), 1),
            "page": lambda: house.offers(_seller(), 50),
        }
    )


async def sqlite_costs(database: sqlite3.Connection) -> dict[str, float]:
    """Return the figures of SQLite."""
    run = database.execute
    rows = _rows(itertools.count())
    insert = "INSERT INTO lots VALUES (?, ?, ?)"
    offers = "SELECT * FROM lots WHERE seller = ? ORDER BY ends LIMIT ?"
    run("CREATE TABLE lots (number INTEGER PRIMARY KEY, seller TEXT, ends REAL)")
    database.executemany(insert, itertools.islice(rows, SIZE))
    indexes = "CREATE INDEX ending ON lots (ends); CREATE INDEX by_seller ON lots (seller, ends)"
    return await _built(lambda: database.executescript(indexes)) | _timed(
        {
            "add": lambda: run(insert, next(rows)),
            "move": lambda: run(
                "UPDATE lots SET ends = ? WHERE number = ?", (RNG.random(), RNG.randrange(SIZE))
            ),
            "expire": lambda: run(
                "DELETE FROM lots WHERE number = (SELECT number FROM lots ORDER BY ends LIMIT 1)"
            ),
            "find": lambda: run(offers, (_seller(), 1)).fetchall(),
            "page": lambda: run(offers, (_seller(), 50)).fetchall(),
        }
    )


async def handle(command: Command) -> object:
    """Execute the only command of the benchmark."""
    if sys.argv[-1] != "sqlite":
        return await our_costs()
    with closing(sqlite3.connect(":memory:", autocommit=True, check_same_thread=False)) as database:
        return await sqlite_costs(database)


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(serve(handle))

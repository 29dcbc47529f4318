"""The CPU time and memory of the two engines of classes, in one process and without a cluster.

Run it with ``python -m bench.engine.cells``. The engines take turns, and each figure is the median
of its turns. Both get the same encoded calls, and must give the same results.
"""

# ruff: noqa: RUF012 (each instance gets a copy)

import gc
import heapq
import io
import itertools
import logging
import statistics
import sys
import tracemalloc
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from time import process_time
from typing import Any

import msgspec

from clusterconsensus import Context, Index, Machine, Table
from clusterconsensus.codec import MsgpackCodec, result_encoder
from clusterconsensus.machine.cells.engine import Engine
from clusterconsensus.machine.methods.guard import Guard

CODEC = MsgpackCodec()
TURNS = 7


@dataclass
class Account:
    owner: str
    cents: int
    note: str = ""


@dataclass(frozen=True)
class Sale:
    number: int
    item: str


def new_class() -> Any:
    """Return a class for one engine, because each engine prepares it in its own way."""

    class Shop(Machine):
        accounts: Table[int, Account] = {}
        indexed: Table[int, Account] = {}
        by_owner = Index(indexed, lambda account: account.owner)
        sales: list[Sale] = []
        stock: dict[int, int] = {}
        numbers: list[int] = []
        heap: list[tuple[int, int]] = []
        recent: deque[int] = deque(maxlen=20_000)
        listed: list[Account] = []
        named: dict[int, Account] = {}

        def fill(self, name: str, count: int) -> None:
            makers: dict[str, Callable[[int], Any]] = {
                "sales": lambda n: Sale(n, f"item {n}"),
                "heap": lambda n: (n, n),
                **dict.fromkeys(("stock", "numbers", "recent"), lambda n: 1000 + n),
            }
            make = makers.get(name, lambda n: Account(f"owner {n}", 1000 + n))
            value = getattr(self, name)
            if hasattr(value, "extend"):
                value.extend(map(make, range(count)))
            else:
                value.update({n: make(n) for n in range(count)})

        def transfer(self, n: int) -> None:
            self.accounts[n].cents -= 1
            self.accounts[n + 1].cents += 1

        def rename(self, n: int) -> None:
            self.indexed[n].owner = f"other {n}"

        def sell(self, n: int) -> None:
            self.sales.append(Sale(n, "tea"))

        def put(self, n: int) -> None:
            self.stock[n * 199] = n

        def note(self, n: int) -> None:
            self.numbers.append(n)

        def push(self, n: int) -> None:
            heapq.heappushpop(self.heap, (50_000 + n, n))

        def rotate(self, n: int) -> None:
            self.recent.append(n)

        def enlist(self, n: int) -> None:
            self.listed.append(Account("new", n))

        def credit(self, n: int) -> None:
            self.named[n].cents += 1

        def pay_interest(self, n: int) -> None:
            for account in self.accounts.values():
                account.cents += 1

        def drop_all(self, n: int) -> None:
            self.indexed.clear()

    return Shop


CALLS = (
    ("two rows of a table", "accounts", 10_000, "transfer", 300),
    ("the key of an indexed row", "indexed", 10_000, "rename", 300),
    ("a list of 20,000 frozen records", "sales", 20_000, "sell", 64),
    ("a dict of 100,000 numbers", "stock", 100_000, "put", 10),
    ("a list of 100,000 numbers", "numbers", 100_000, "note", 20),
    ("a heap of 20,000 tuples", "heap", 20_000, "push", 20),
    ("a deque of 20,000 numbers", "recent", 20_000, "rotate", 64),
    ("a list of 20,000 mutable records", "listed", 20_000, "enlist", 2),
    ("a dict of 20,000 mutable records", "named", 20_000, "credit", 2),
    ("changing 50,000 rows", "accounts", 50_000, "pay_interest", 1),
    ("clearing 50,000 indexed rows", "indexed", 50_000, "drop_all", 0),
)
"""A title, an attribute with its size, a method, and its calls in one turn; 0 for a single call."""

_numbers = itertools.count(1)


class Pair:
    """The old engine, and a master and a follower of the new one."""

    def __init__(self) -> None:
        self.guard = Guard(new_class()(), lambda _: False)
        self.guard.runner.encode = result_encoder(CODEC)
        self.master, self.follower = Engine(new_class()()), Engine(new_class()())

    def time(self, name: str, arguments: list[list[Any]]) -> tuple[float, ...]:
        """Return the mean seconds of some calls for all three, and the mean bytes of the writes."""
        signatures = msgspec.msgpack.encode(dict(self.guard.signatures[name]))
        calls = [
            (CODEC.encode_change([name, each, {}]), Context(next(_numbers), 0, 0.0, 1, version=1))
            for each in arguments
        ]
        marks = [process_time()]
        old = [
            self.guard.apply(CODEC.decode_change(c), x, signatures, verify=True) for c, x in calls
        ]
        marks.append(process_time())
        new = [self.master.execute(*each) for each in calls]
        marks.append(process_time())
        for each in new:
            self.follower.apply(each.writes)
        marks.append(process_time())
        assert [each.data for each in old] == [each.outcome for each in new]
        totals = [*(b - a for a, b in itertools.pairwise(marks)), sum(len(e.writes) for e in new)]
        return tuple(each / len(calls) for each in totals)


def print_calls(selected: str) -> None:
    print(f"{'a call uses':36}{'old, µs':>10}{'master':>9}{'follower':>10}{'log bytes':>11}")
    for title, attribute, size, method, count in CALLS:
        if selected not in title:
            continue
        pair = Pair()
        pair.time("fill", [[attribute, size]])
        gc.collect()
        gc.freeze()  # so that no engine pays for the other's objects
        turns = [
            pair.time(method, [[turn * count + each] for each in range(count or 1)])
            for turn in range(TURNS if count else 1)
        ]
        old, _, _, size = map(statistics.median, zip(*turns, strict=True))
        master, follower = (statistics.median(each[n] / each[0] for each in turns) for n in (1, 2))
        print(f"{title:36}{old * 1e6:10.0f}{master:8.2f}x{follower:9.2f}x{size:11.0f}", flush=True)
        gc.unfreeze()


def _allocated(make: Callable[[], object]) -> tuple[int, object]:
    gc.collect()
    before = tracemalloc.get_traced_memory()[0]
    made = make()
    gc.collect()
    return tracemalloc.get_traced_memory()[0] - before, made


def print_memory(rows: int = 100_000) -> None:
    """Compare the states after a start from a snapshot."""
    old, master = new_class()(), Engine(new_class()())
    old.fill("accounts", rows)
    master.execute(CODEC.encode_change(["fill", ["accounts", rows], {}]), Context(1, 0, 0.0, 1))
    snapshots = [io.BytesIO(old.snapshot()), io.BytesIO(b"".join(master.snapshot()))]
    old, new = type(old)(), Engine(new_class()())
    tracemalloc.start()
    old_bytes, _ = _allocated(lambda: old.install(snapshots[0]))
    new_bytes, _ = _allocated(lambda: new.install(snapshots[1]))
    cached, _ = _allocated(
        lambda: new.read(lambda shop: sum(a.cents for a in shop.accounts.values()))
    )
    tracemalloc.stop()
    print(
        f"memory of a row: {old_bytes / rows:.0f} bytes in the old engine; "
        f"{new_bytes / old_bytes:.2f}x, and {(new_bytes + cached) / old_bytes:.2f}x after a scan"
    )


if __name__ == "__main__":
    logging.disable()
    print_calls("".join(sys.argv[1:]))
    if not sys.argv[1:]:
        print_memory()

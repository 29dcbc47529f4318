"""Calls a class, or lists its calls, and prints the measurement as JSON."""

import asyncio
import contextlib
import json
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from clusterconsensus import Machine, Participant, Settings, Table
from clusterconsensus.cli import main

CALLERS = 64
ORDERS = 1_000


@dataclass
class Order:
    customer: str
    count: int


class Shop(Machine):
    orders: Table[int, Order] = {}  # noqa: RUF012

    def place(self, number: int, customer: str, count: int) -> int:
        self.orders[number] = Order(customer, count)
        return count


async def call(directory: str, calls: int, archive_bytes: int) -> dict[str, float]:
    """Make calls on a cluster of one, where no network hides the cost of a call."""
    settings = Settings(archive_bytes=archive_bytes)
    numbers = iter(range(calls))
    async with Participant(
        cluster="shop",
        member="a",
        members={"a": "127.0.0.1:0"},
        state=Shop(),
        directory=directory,
        settings=settings,
    ) as shop:

        async def caller() -> None:
            for number in numbers:
                await shop.call(Shop.place, number % ORDERS, "customer", number)

        await shop.wait_for_master()
        began = time.perf_counter()
        await asyncio.gather(*(caller() for _ in range(CALLERS)))
        return {"per_second": calls / (time.perf_counter() - began)}


def list_calls(arguments: list[str]) -> dict[str, float]:
    """Run ``history calls``, and discard its list."""
    began = time.process_time()
    with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
        if status := main(["history", "calls", *arguments]):
            sys.exit(status)
    # getrusage would report the parent's peak, which a child inherits.
    peak_bytes = 1024 * int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
    return {"seconds": time.process_time() - began, "peak_bytes": peak_bytes}


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["call", directory, calls, archive_bytes]:
            print(json.dumps(asyncio.run(call(directory, int(calls), int(archive_bytes)))))
        case ["list", *arguments]:
            print(json.dumps(list_calls(arguments)))

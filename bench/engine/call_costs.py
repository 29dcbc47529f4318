"""Measures the CPU time that one large call of a class takes in all processes; see ``costs``."""

import asyncio
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pydantic

from bench.engine.costs import Row, cpu_ms, sample_rows
from bench.support.figures import Figures
from clusterconsensus import Machine, sync
from clusterconsensus.client import Client
from tests.system.cluster_lifecycle.served import Served

CLUSTER = "shop"
TASKS = 64
TEXT = "x" * 10_000


class ModelRow(pydantic.BaseModel):
    id: int
    name: str
    cents: int
    note: str = ""


class Shop(Machine):
    size: int = 0

    def put_text(self, text: str) -> None:
        self.size = len(text)

    def put_bytes(self, blob: bytes) -> None:
        self.size = len(blob)

    def put_rows(self, rows: list[Row]) -> None:
        self.size = len(rows)

    def put_models(self, rows: list[ModelRow]) -> None:
        self.size = len(rows)

    def take_rows(self) -> list[Row]:
        return sample_rows()


def measure(figures: Figures, directory: Path, seconds: float) -> None:
    """Measure the ``costs.call_*`` figures, each for about ``seconds``."""
    directory.mkdir(parents=True)
    options = {"cluster": CLUSTER, "state": f"{__name__}:Shop"}
    with Served(directory, "abc", options=dict.fromkeys("abc", options)) as served:
        addresses = [served.clients[name] for name in "cba"]
        members = [process.pid for process in served.processes.values()]
        with sync.Client(addresses, CLUSTER) as client:
            client.transfer_master("a")
            for name, call in _calls(client).items():
                figures.add(f"costs.call_{name}", cpu_ms(call, members, seconds), "ms")
        cost = _concurrent_ms(addresses, members, seconds)
        figures.add(f"costs.call_10_kb_{TASKS}_tasks", cost, "ms")


def _calls(client: sync.Client) -> dict[str, Callable[[], object]]:
    models = [ModelRow(**vars(row)) for row in sample_rows()]
    return {
        "small": partial(client.call, Shop.put_text, ""),
        "10_kb": partial(client.call, Shop.put_text, TEXT),
        "1_mb": partial(client.call, Shop.put_bytes, os.urandom(1_000_000)),
        "2000_records": partial(client.call, Shop.put_rows, sample_rows()),
        "2000_models": partial(client.call, Shop.put_models, models),
        "result_of_2000_records": partial(client.call, Shop.take_rows),
    }


def _concurrent_ms(addresses: list[str], members: list[int], seconds: float) -> float:
    """Return the CPU time of one call of 10 KB, while many tasks make such calls."""
    client = Client(addresses, CLUSTER)

    async def call_together() -> None:
        await asyncio.gather(*(client.call(Shop.put_text, TEXT) for _ in range(TASKS)))

    with asyncio.Runner() as runner:
        runner.run(client.__aenter__())
        try:
            return cpu_ms(lambda: runner.run(call_together()), members, seconds) / TASKS
        finally:
            runner.run(client.aclose())

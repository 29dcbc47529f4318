"""``python -m bench.leases``: compare lease reads with local reads.

One member performs one read at a time. Neither kind sends a message, so only the call's overhead is
measured. Prints the rates and the time ratio of each round as JSON.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from pathlib import Path
from typing import Literal

import msgspec

from bench.ours_child import Store
from clusterconsensus import Member, Participant, Settings, TcpTransport

READS = 200_000
ROUNDS = 5


class Row(msgspec.Struct):
    """The results of one round."""

    lease_per_second: float
    local_per_second: float
    ratio: float


async def measure(directory: Path) -> list[Row]:
    """Run all rounds on a one-member cluster."""
    participant = Participant(
        cluster="bench",
        member=Member("a", "127.0.0.1:7301"),
        state=Store(),
        directory=directory,
        transport=TcpTransport("127.0.0.1:0"),
        settings=Settings(lease_reads=True),
    )

    async def per_second(consistency: Literal["lease", "local"]) -> float:
        began = time.perf_counter()
        for _ in range(READS):
            await participant.read(len_of_items, consistency=consistency)
        return READS / (time.perf_counter() - began)

    async with participant:
        await participant.init_master()
        await participant.submit(("key", b"value"))
        rows = []
        for _ in range(ROUNDS):
            lease, local = await per_second("lease"), await per_second("local")
            rows.append(Row(lease, local, local / lease))
    return rows


def len_of_items(store: Store) -> int:
    """Return the number of keys, as a query with negligible cost."""
    return len(store.items)


def main() -> None:
    """Measure and print."""
    with tempfile.TemporaryDirectory(prefix="bench-leases-") as directory:
        rows = asyncio.run(measure(Path(directory) / "a"))
    sys.stdout.write(msgspec.json.format(msgspec.json.encode(rows)).decode() + "\n")


if __name__ == "__main__":
    main()

"""``python -m bench.large_state.plateau``: checks that memory stays level once the caches are full.

Three ``serve`` processes with default settings serve clients that come and go over TLS. The first
third of the requests fills the history, the log cache and the digests of requests. The run is
counted in requests, so it needs no idle machine. The exit status is 1 if the memory still grows.
"""

import argparse
import asyncio
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from bench.support.figures import resident_bytes
from clusterconsensus import Tls
from clusterconsensus.store import StoreClient
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.harness.ports import free_ports
from tests.harness.processes import Process
from tests.transport.certificates import names_of, write

WRITES = 57_600
WRITES_PER_CLIENT = 50
CLIENTS_AT_ONCE = 32
KEYS = 1000
VALUE = bytes(1000)
ROWS = 12
MAX_GROWTH_MIB = 2.0
"""The limit for a member's median memory, from the middle third of the run to the last."""
PATIENCE_SECONDS = 300.0


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.large_state.plateau", description=__doc__
    )
    parser.add_argument("--writes", type=int, default=WRITES, help="number of writes")
    writes = parser.parse_args().writes
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="plateau-")))
        addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
        peers = ",".join(map("{}={}".format, "abc", addresses, strict=False))
        pids = [
            stack.enter_context(_member(name, peers, client, base)).pid
            for name, client in zip("abc", addresses[3:], strict=False)
        ]
        rights = [CLIENT_NAME.format(permission=each) for each in ("read", "submit")]
        tls = write(base / "client", rights)
        samples = asyncio.run(_load(addresses[3], tls, writes, pids))
    third = len(samples) // 3
    members = zip(*samples, strict=True)
    growths = [median(each[-third:]) - median(each[third:-third]) for each in members]
    print("\nGrowth from the middle third to the last, MiB:", _cells(growths))
    return int(max(growths) > MAX_GROWTH_MIB)


def _member(name: str, peers: str, client: str, base: Path) -> Process:
    folder = base / name
    write(folder, names_of(name))
    command = [
        *(sys.executable, "-m", "clusterconsensus", "serve", f"--name={name}"),
        *(f"--members={peers}", f"--client={client}", f"--directory={folder / 'data'}"),
        *(f"--{each}={folder / each}.pem" for each in ("certificate", "key", "authority")),
    ]
    return Process(command, folder / "log")


async def _load(address: str, tls: Tls, writes: int, pids: list[int]) -> list[list[float]]:
    """Send all requests to one member, and return the memory of each after every few clients."""

    async def visit(first: int) -> None:
        async with StoreClient([address], tls=tls, timeout=PATIENCE_SECONDS) as store:
            for number in range(first, first + WRITES_PER_CLIENT):
                await store.put(f"keys/{number % KEYS}", VALUE, ttl=3600)
            await store.range("keys/", limit=100)

    print("| writes | clients | memory, MiB (a / b / c) |\n|---|---|---|")
    step, samples = CLIENTS_AT_ONCE * WRITES_PER_CLIENT, []
    for first in range(0, writes, step):
        await asyncio.gather(*map(visit, range(first, first + step, WRITES_PER_CLIENT)))
        samples.append([resident_bytes(pid) / 2**20 for pid in pids])
        if not first or (first + step) * ROWS // writes > first * ROWS // writes:
            clients = len(samples) * CLIENTS_AT_ONCE
            print(f"| {first + step} | {clients} | {_cells(samples[-1])} |", flush=True)
    return samples


def _cells(values: list[float]) -> str:
    return " / ".join(f"{each:.1f}" for each in values)


if __name__ == "__main__":
    sys.exit(main())

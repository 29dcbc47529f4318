"""``python -m bench.level``: measure how long a member takes to catch up on 50,000 changes.

The lower bound, measured in the same round, is the time to stream the same bytes over TCP to a
process that writes and syncs them. The catch-up time excludes Python's startup and the replay of
the local log, which are reported as ``start_seconds``. Prints JSON.

A round writes about a gigabyte. Many virtual disks are throttled tenfold after such a burst;
``--rest`` lets them recover between rounds.
"""

from __future__ import annotations

import argparse
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import msgspec

from bench.ours import Cluster, Status
from bench.processes import Command
from bench.workload import VALUE_BYTES_VARIABLE, Load
from tests.harness.processes import Process

CHUNK_BYTES = 256 * 1024

RECEIVER = """
import os, socket, sys
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
connection, _ = server.accept()
with open(sys.argv[1], "wb") as file:
    while data := connection.recv(262144):
        file.write(data)
    file.flush()
    os.fdatasync(file.fileno())
connection.sendall(b"k")
"""


class Row(msgspec.Struct):
    """The results of one round with one value size."""

    value_bytes: int
    missed_changes: int
    stream_seconds: float
    start_seconds: float
    level_seconds: float
    ratio: float


def stream_seconds(directory: Path, size_bytes: int) -> float:
    """Return the time to stream ``size_bytes`` to another process and sync them there."""
    command = [sys.executable, "-c", RECEIVER, str(directory / "stream")]
    with Process(command, stdout=subprocess.PIPE, text=True) as receiver:
        assert receiver.stdout is not None
        port = int(receiver.stdout.readline())
        begin = time.perf_counter()
        with socket.create_connection(("127.0.0.1", port)) as connection:
            chunk = bytes(CHUNK_BYTES)
            for start in range(0, size_bytes, CHUNK_BYTES):
                connection.sendall(chunk[: min(CHUNK_BYTES, size_bytes - start)])
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
        return time.perf_counter() - begin


def measure(directory: Path, value_bytes: int, changes: int, rest_seconds: float) -> Row:
    """Kill a follower of a fresh cluster, write changes, and time its catch-up."""
    time.sleep(rest_seconds)
    os.environ[VALUE_BYTES_VARIABLE] = str(value_bytes)
    with Cluster(directory) as cluster:
        master, followers = cluster.roles()
        missing = followers[0]
        cluster.members[missing].end()
        cluster.members[master].call(Command("fill", outstanding=512, count=changes), Load, 300)
        target = cluster.members[master].call(Command("status"), Status).applied
        stream = stream_seconds(directory, changes * value_bytes)
        begin = time.perf_counter()
        cluster.spawn(missing)
        started = time.perf_counter()
        cluster.wait_applied(missing, target, 300)
        level = time.perf_counter() - started
    return Row(value_bytes, changes, stream, started - begin, level, level / stream)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.level", description=__doc__)
    parser.add_argument("--changes", type=int, default=50_000)
    parser.add_argument("--value-bytes", type=int, nargs="*", default=[100, 4_096])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--rest", type=float, default=0.0, help="seconds to pause before each round"
    )
    arguments = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="bench-level-"))
    try:
        rows = [
            measure(
                directory / f"{value_bytes}-{number}",
                value_bytes,
                arguments.changes,
                arguments.rest,
            )
            for value_bytes in arguments.value_bytes
            for number in range(arguments.rounds)
        ]
    finally:
        shutil.rmtree(directory)
    sys.stdout.write(msgspec.json.format(msgspec.json.encode(rows)).decode() + "\n")


if __name__ == "__main__":
    main()

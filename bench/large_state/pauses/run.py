"""Measures the longest block of a member's event loop, and its memory, in a large store.

Three ``serve`` processes hold the sessions, queue entries and task results of a large site. They go
through each phase with this version, and then with the baseline release from the git history.
The client is always of this version.

Blocks are in CPU time; ``child.py`` defines them.
"""

import asyncio
import contextlib
import shutil
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from bench.support.figures import Figures, resident_bytes
from bench.support.processes import BenchError, Child, Command
from bench.support.releases import source_of
from bench.support.workload import closed_loop
from clusterconsensus.store import Put, StoreClient
from clusterconsensus.store.model.atomic_validation import MAX_CACHE_WRITES
from clusterconsensus.store.model.layout import QueueKeys, entry_name
from tests.harness.ports import free_ports
from tests.harness.processes import ROOT

BASELINE, BASELINE_COMMIT = "0.9.0", "7be35e00"

SESSIONS = 400_000
QUICK_SESSIONS = 40_000
"""There are a quarter as many queue entries, of which half are delayed, and as many results."""

MAX_BLOCK_MS = 100
LIMITED = (
    "longest_block",
    "snapshots.longest_block_with_threads",
    "clear.longest_block_with_threads",
)
"""The figures with that target. A snapshot's copy is freed in a thread, so those count there."""
UNLIMITED = "largest_writes"
"""A member cannot pause within an atomic write, so this phase is only reported."""
MAX_MEMORY_RATIO = 1.1

SESSION, TICKET, RESULT = b"s" * 200, b"t" * 80, b"r" * 400
SESSIONS_AT_ONCE = 80
LARGEST_WRITES = 20
"""This many writes have the most entries that a cache writes atomically."""
ENTRIES_AT_ONCE = 40
TTL_SECONDS = 86_400
PATIENCE_SECONDS = 900.0
SETTINGS = ("--set=election_timeout_seconds=10", "--set=disk_timeout_seconds=10", "--quota=4GiB")
"""A busy machine, or the baseline's pauses, must not add elections to a phase. Caches may take only
a quarter of the quota, so the default one would evict sessions before the millionth key."""


def measure(figures: Figures, directory: Path, *, quick: bool, brief: bool) -> None:
    """Measure the ``pauses.*`` figures, and record a failure for each missed target.

    ``brief`` leaves out the baseline release, and so the target for memory.
    """
    sessions = QUICK_SESSIONS if quick else SESSIONS
    directory.mkdir(parents=True)
    try:
        sources = {"current": ROOT / "src"}
        if not brief:
            sources[BASELINE] = source_of(BASELINE_COMMIT, directory)
        for name, source in sources.items():
            with contextlib.closing(Cluster(directory / name, source)) as cluster:
                asyncio.run(Scenario(figures, name, cluster, sessions).run())
    finally:
        shutil.rmtree(directory)
    ratio = "ratio.pauses.memory.current_vs_baseline"
    figures.ratio(ratio, ["pauses.current.memory"], [f"pauses.{BASELINE}.memory"])
    for each in figures.summaries():
        is_block = each.name.startswith("pauses.current.") and each.name.endswith(LIMITED)
        is_block &= UNLIMITED not in each.name
        limit = MAX_BLOCK_MS if is_block else MAX_MEMORY_RATIO
        if (is_block or each.name == ratio) and each.max > limit:
            figures.fail(each.name, f"{each.max:.2f} {each.unit} exceeds the target of {limit}")


class Cluster:
    """Three members, which run the library in ``source``. Calls block."""

    def __init__(self, directory: Path, source: Path) -> None:
        directory.mkdir()
        addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
        self.clients = dict(zip("abc", addresses[3:], strict=False))
        self.running: dict[str, Child] = {}
        self._peers = ",".join(map("{}={}".format, "abc", addresses, strict=False))
        self._directory = directory
        self._source = source
        self._longest: list[dict[str, float]] = []

    def start(self) -> None:
        """Start the members that are down, and wait until all are current."""
        for name in sorted(self.clients.keys() - self.running.keys()):
            arguments = [
                *("serve", f"--name={name}", f"--members={self._peers}", *SETTINGS),
                *(f"--directory={self._directory / name}", f"--client={self.clients[name]}"),
            ]
            log = self._directory / f"{name}.log"
            self.running[name] = Child(
                name, "large_state.pauses.child", arguments, log, self._source
            )
        self.catch_up()

    def catch_up(self) -> list[str]:
        """Wait until all members are current, and return their names with the master's last."""
        command = Command("catch_up", seconds=PATIENCE_SECONDS)
        return sorted(
            self.running, key=lambda name: self.running[name].call(command, bool, PATIENCE_SECONDS)
        )

    def snapshot(self) -> None:
        """Let each member take a snapshot."""
        for member in self.running.values():
            member.send(Command("snapshot"))
        for member in self.running.values():
            member.receive(object, PATIENCE_SECONDS)

    def kill(self, *names: str) -> None:
        """Kill members, and keep their measurements."""
        self._fetch_longest()
        for name in names:
            self.running.pop(name).end()

    def longest(self) -> dict[str, float]:
        """Return the maxima of all members since the last call."""
        self._fetch_longest()
        found, self._longest = self._longest, []
        return {kind: max(each[kind] for each in found) for kind in found[0]}

    def _fetch_longest(self) -> None:
        for member in self.running.values():
            self._longest.append(member.call(Command("longest"), dict[str, float]))

    def close(self) -> None:
        while self.running:
            self.running.popitem()[1].end()


class Scenario:
    """The phases of one version, and the client that loads its cluster."""

    def __init__(self, figures: Figures, version: str, cluster: Cluster, sessions: int) -> None:
        self._figures = figures
        self._version = version
        self._cluster = cluster
        self._sessions = sessions
        self._store = StoreClient(list(cluster.clients.values()), timeout=PATIENCE_SECONDS)
        self._cache = self._store.cache("sessions", max_entries=7 * sessions // 4, max_bytes=2**40)
        self._queue = self._store.queue("tasks")
        self._writes = 0

    async def run(self) -> None:
        cluster = self._cluster
        await asyncio.to_thread(cluster.start)
        found = cluster.running["a"].call(Command("version"), str)
        if (found == BASELINE) != (self._version == BASELINE):
            raise BenchError(f"the members for {self._version} run version {found}")
        phases = (
            *(self.fill, self.catch_up, self.restart, self.election),
            *(self.writes, self.snapshots, self.largest_writes, self.clear),
        )
        async with self._store:
            for phase in phases:
                await phase()
                await asyncio.to_thread(cluster.catch_up)
                for kind, seconds in cluster.longest().items():
                    self._add(f"{phase.__name__}.longest_{kind}", 1000 * seconds, "ms")

    async def fill(self) -> None:
        """Fill the store while a follower is down, which saves a third of the work."""

        async def put_entries(number: int) -> None:
            """Write the keys of ``Queue.put`` in bulk. The delayed entries come first."""
            puts = []
            for each in range(number * ENTRIES_AT_ONCE, (number + 1) * ENTRIES_AT_ONCE):
                name = entry_name(100, 0, each)
                puts.append(Put(queue.entries + name, TICKET))
                if 2 * each < tasks:
                    puts += Put(queue.claims + name, b""), Put(queue.timer(due, name), b"")
            await self._store.transaction([], puts)

        async def put_result(number: int) -> None:
            await self._store.put(f"results/{_key(number)}", RESULT, ttl=TTL_SECONDS)

        tasks, queue, due = self._sessions // 4, QueueKeys(b"tasks"), time.time() + TTL_SECONDS
        self._cluster.kill(self._cluster.catch_up()[0])
        await _repeat(self._put_sessions, self._sessions // SESSIONS_AT_ONCE, 2)
        await _repeat(put_entries, tasks // ENTRIES_AT_ONCE, 4)
        await _repeat(put_result, tasks, 256)

    async def catch_up(self) -> None:
        """Start that follower, after the others have taken two snapshots."""
        for _ in range(2):
            await self._work(10)
            await asyncio.to_thread(self._cluster.snapshot)
        await asyncio.to_thread(self._cluster.start)
        await self._work(200)

    async def restart(self) -> None:
        """Kill all members, and start them again."""
        self._cluster.kill(*self._cluster.running)
        await asyncio.to_thread(self._cluster.start)
        await self._work(200)

    async def election(self) -> None:
        """Kill the master, and start it again under its successor."""
        self._cluster.kill(self._cluster.catch_up()[-1])
        await self._work(200)
        await asyncio.to_thread(self._cluster.start)

    async def writes(self) -> None:
        """Write steadily, through compactions and a snapshot. Then measure the memory."""
        await asyncio.gather(
            self._work(self._sessions // 20), asyncio.to_thread(self._cluster.snapshot)
        )
        members = self._cluster.running.values()
        self._add("memory", max(resident_bytes(each.pid) for each in members) / 2**20, "MiB")

    async def snapshots(self) -> None:
        """Grow to a million keys. Then, during snapshots, write sessions all over the full cache.

        Half of them replace themselves, and the others evict the oldest.
        """
        batches = self._sessions // SESSIONS_AT_ONCE
        full = 7 * batches // 4
        await _repeat(lambda number: self._put_sessions(batches + number), full - batches, 2)
        if (keys := (await self._store.range("", limit=1)).count) < 2.5 * self._sessions:
            raise BenchError(f"the store has grown to only {keys} keys")
        first = full - batches // 8
        writes = _repeat(lambda number: self._put_sessions(first + number), batches // 4, 2)
        await self._during_snapshots(writes)

    async def largest_writes(self) -> None:
        """Write the most sessions that one change may have, and so evict as many."""
        for number in range(LARGEST_WRITES):
            first = 2 * self._sessions + number * MAX_CACHE_WRITES
            keys = map(_key, range(first, first + MAX_CACHE_WRITES))
            await self._cache.set(dict.fromkeys(keys, SESSION), ttl=TTL_SECONDS)

    async def clear(self) -> None:
        """Clear the sessions during snapshots, and write until that history has been compacted."""
        await self._during_snapshots(self._cache.clear())
        if left := (await self._store.range(".caches/", limit=1)).count:
            raise BenchError(f"clear has left {left} sessions")
        await self._work(self._sessions // 400)

    async def _during_snapshots(self, work: Awaitable[object]) -> None:
        """Let the members take one snapshot after another until the work has ended."""
        working = asyncio.ensure_future(work)
        while not working.done():
            await asyncio.to_thread(self._cluster.snapshot)
        await working

    async def _put_sessions(self, number: int) -> None:
        numbers = range(number * SESSIONS_AT_ONCE, (number + 1) * SESSIONS_AT_ONCE)
        await self._cache.set(dict.fromkeys(map(_key, numbers), SESSION), ttl=TTL_SECONDS)

    async def _work(self, count: int) -> None:
        """Overwrite this many sessions. Every tenth also enqueues a task, and finishes one."""

        async def write(number: int) -> None:
            self._writes += 1
            key = _key(self._writes * 7_919 % self._sessions)
            await self._cache.set({key: SESSION}, ttl=TTL_SECONDS)
            if number % 10 == 0:
                await self._queue.put(TICKET)
                async with self._queue.take(timeout=PATIENCE_SECONDS):
                    await self._store.put(f"results/{key}", RESULT, ttl=TTL_SECONDS)

        await _repeat(write, count, 32)

    def _add(self, name: str, value: float, unit: str) -> None:
        self._figures.add(f"pauses.{self._version}.{name}", value, unit)


def _key(number: int) -> str:
    """Return a key whose order is unrelated to that of the numbers."""
    return f"{number * 0x9E3779B97F4A7C15F39CC0605CEDC835 % 2**128:032x}"


async def _repeat(call: Callable[[int], Awaitable[None]], count: int, outstanding: int) -> None:
    load = await closed_loop(call, outstanding=outstanding, count=count)
    if load.failures:
        raise BenchError(f"{load.failures} calls failed, the first with {load.first_error}")

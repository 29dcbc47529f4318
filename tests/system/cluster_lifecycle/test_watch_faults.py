"""Clients' watches through kills, freezes and a restore, while other watches start and end.

Each result is the number of a call, so it can be checked against the calls and their times.
"""

import asyncio
import contextlib
import random
import shutil
import signal
import sys
import time
from collections import defaultdict
from dataclasses import dataclass, field

import pytest

from clusterconsensus import ConsensusError, Machine, WrongClusterError, query
from clusterconsensus.client import Client
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process
from tests.participant.environments import environment
from tests.support.patience import PATIENCE, until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")]

COMMAND = [sys.executable, "-m", "clusterconsensus"]
LOTS = 12
UNTOUCHED = LOTS
"""A lot whose result even the restore does not change."""
RESTORED = "restored"


class Board(Machine):
    marks: dict[int, int] = {}  # noqa: RUF012

    def mark(self, lot: int, number: int) -> None:
        self.marks[lot] = number

    @query
    def latest(self, lot: int) -> int:
        return self.marks.get(lot, 0)


class Members(contextlib.ExitStack):
    def __init__(self, base):
        super().__init__()
        self.base = base
        ports = self.enter_context(Ports())
        self.peers = {name: ports.take() for name in "abc"}
        self.addresses = {name: ports.take() for name in "abc"}
        self.processes = {}

    def _variables(self, name, among):
        members = ",".join(f"{each}={self.peers[each]}" for each in among)
        options = {"name": name, "directory": self.base / name, "client": self.addresses[name]}
        return environment(cluster="shop", members=members, **options)

    def start(self, name, among="abc"):
        command = [*COMMAND, "serve", "--state", f"{__name__}:Board"]
        variables = self._variables(name, among)
        process = Process(command, self.base / f"{name}.log", env=variables, cwd=ROOT)
        self.processes[name] = self.enter_context(process)

    def restore(self, backup):
        """Replace the cluster by one member that has the backup."""
        for process in self.processes.values():
            process.end()
        shutil.rmtree(self.base / "a")
        command = [*COMMAND, "snapshot", "restore", str(backup)]
        done = run_process(command, env=self._variables("a", "a"), capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        self.start("a", among="a")


@dataclass
class Watch:
    lot: int
    began_at: float = field(default_factory=time.monotonic)
    seen: list = field(default_factory=list)
    """Each result or ``RESTORED``, with its time."""


class Story:
    def __init__(self, writer, clients):
        self.writer = writer
        self.clients = clients
        self.chance = random.Random(1)
        self.calls = defaultdict(dict)
        """By lot and number, when the call began and when it was acknowledged."""
        self.number = 0
        self.watches = []
        self.running = []

    def open(self, lot):
        watch = Watch(lot)
        results = self.chance.choice(self.clients).watch(Board.latest, lot)
        pause = self.chance.choice([0, 0, 0.05])

        async def follow():
            while True:
                try:
                    result = await anext(results)
                except WrongClusterError:
                    result = RESTORED
                except ConsensusError:
                    continue
                watch.seen.append((result, time.monotonic()))
                if pause:
                    await asyncio.sleep(pause)

        self.watches.append(watch)
        self.running.append((watch, asyncio.create_task(follow())))

    async def work(self, count):
        """Make calls, while watches start and end. The first ``LOTS + 1`` watches stay."""
        for _ in range(count):
            self.number += 1
            lot = self.chance.randrange(LOTS)
            began_at = time.monotonic()
            await self.writer.call(Board.mark, lot, self.number)
            self.calls[lot][self.number] = began_at, time.monotonic()
            self.open(self.chance.randrange(LOTS))
            if len(self.running) > 5 * LOTS:
                self.running.pop(self.chance.randrange(LOTS + 1, 5 * LOTS))[1].cancel()

    async def until_current(self, lost=range(0)):
        def is_current(watch):
            latest = max((n for n in self.calls[watch.lot] if n not in lost), default=0)
            results = [result for result, _ in watch.seen]
            return results[-1:] == [latest]

        await until(lambda: all(is_current(watch) for watch, _ in self.running))

    def check(self, watch, lost, restored_at):
        calls = self.calls[watch.lot]
        results = [result for result, _ in watch.seen]
        assert results.count(RESTORED) <= 1
        cut = results.index(RESTORED) if RESTORED in results else len(results)
        before, after = results[:cut], results[cut + 1 :]
        assert before == sorted(set(before))
        assert after == sorted(set(after))
        assert not set(after) & set(lost)
        if watch.seen and watch.seen[0][1] < restored_at:  # it began with the former cluster
            assert all(result < lost.stop for result in before)
        for result, at in watch.seen:
            assert result in (0, RESTORED) or calls[result][0] < at
        if before:
            survives = (n for n in calls if n not in lost or watch.seen[0][1] < restored_at)
            assert before[0] >= max(
                (n for n in survives if calls[n][1] < watch.began_at), default=0
            )


@pytest.mark.timeout(10 * PATIENCE)
def test_every_result_fits_the_calls_through_kills_freezes_and_a_restore(tmp_path):
    async def main(members, stack):
        addresses = list(members.addresses.values())
        writer, *clients = [
            await stack.enter_async_context(Client(listed, "shop", timeout=PATIENCE))
            for listed in (addresses, addresses, addresses[::-1])
        ]
        story = Story(writer, clients)
        stack.callback(lambda: [task.cancel() for _, task in story.running])

        async def until_serving(name):
            async with Client(members.addresses[name], "shop", timeout=PATIENCE) as client:
                await client.read(Board.latest, 0)
                return (await client.status())["master"]["id"]

        for name in "abc":
            await until_serving(name)
        for lot in range(LOTS + 1):
            story.open(lot)
        await story.work(50)
        async with Client(addresses[0], "shop", timeout=PATIENCE) as client:
            await client.read(Board.latest, 0)
            shutil.copy((await client.snapshot())["path"], tmp_path / "backup")
        saved = story.number

        for name in (await until_serving("a"), "c"):
            await story.work(10)
            members.processes[name].end()
            await story.work(30)
            await story.until_current()
            members.start(name)
            await until_serving(name)
        for name in (await until_serving("a"), "a"):
            await story.work(10)
            members.processes[name].send_signal(signal.SIGSTOP)
            await story.work(30)
            await story.until_current()
            members.processes[name].send_signal(signal.SIGCONT)
            await story.work(10)
            await until_serving(name)

        await story.until_current()
        lost = range(saved + 1, story.number + 1)
        witnesses = [watch for watch, _ in story.running]
        await asyncio.to_thread(members.restore, tmp_path / "backup")
        restored_at = time.monotonic()
        with pytest.raises(WrongClusterError):
            await writer.read(Board.latest, 0)
        await until(lambda: all(RESTORED in dict(watch.seen) for watch in witnesses))
        await story.until_current(lost)
        await story.work(30)
        await story.until_current(lost)
        for watch in story.watches:
            story.check(watch, lost, restored_at)
        assert [result for result, _ in story.watches[UNTOUCHED].seen] == [0, RESTORED, 0]

    async def in_stack(members):
        async with contextlib.AsyncExitStack() as stack:
            await main(members, stack)

    with Members(tmp_path) as members:
        for name in "abc":
            members.start(name)
        asyncio.run(in_stack(members))

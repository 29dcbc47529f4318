"""``python -m tests.system.cluster_lifecycle.soak``: real processes under continuous faults.

Five members write constantly. In each *step*, one has a lasting fault (killed, frozen, disk full)
while another is killed, restarted, removed and added again, replaced, demoted and promoted, made
master, or has a bit flipped in its journal or a snapshot (``soak_faults``). Then all members must
make progress and be able to vote. Snapshots are taken every few hundred entries, so that
compaction, snapshot transfers and recovery are frequent.

After each *round*, and at the end, the writers pause for a check: all replicas are equal, no
acknowledged write is lost or applied twice, and the client history is linearizable. The members
then discard the history, so disk and memory use stay bounded in a run of any length.

The run always terminates. A step or check that times out fails and reports what each member was
doing; if this process hangs, it exits with a traceback. ``--seed`` repeats the random choices. If
mounting is not possible, full-disk faults are skipped and the report says so.
"""

import argparse
import asyncio
import contextlib
import faulthandler
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.children import Child, check
from tests.system.cluster_lifecycle.disks import DISK_BYTES, Disks
from tests.system.cluster_lifecycle.soak_faults import DEEDS, FULL, TROUBLES, TroubledGroup

NAMES = "abcde"
ROUND_SECONDS = 60.0
STEP_SECONDS = 1.5 * PATIENCE
"""The timeout of a step, a check or the bootstrap."""
LEAST_STEPS = 3
MAX_CHANGES = 20_000_000
MAX_RESIDENT_BYTES = 256 * 1024 * 1024


class Deck[CardT]:
    """Deals items in random order, and reshuffles when all are used."""

    def __init__(self, rng: random.Random, cards: tuple[CardT, ...]) -> None:
        self._rng = rng
        self._cards = cards
        self._left: list[CardT] = []

    def draw(self) -> CardT:
        self._left = self._left or list(self._cards)
        return self._left.pop(self._rng.randrange(len(self._left)))


class Soak:
    """One run."""

    def __init__(self, base: Path, seed: int, disks: Disks | None, transport: str = "tcp") -> None:
        self.group = TroubledGroup(base, NAMES, seed, disks, transport)
        self.chance = random.Random(seed)
        self.at = "form"
        """The current actions and their target members."""
        self.done: Counter[str] = Counter()
        self.steps = 0
        self.changes = 0
        self.max_disk_bytes = 0
        self.max_resident_bytes = 0
        troubles = tuple(each for each in TROUBLES if disks or each not in FULL)
        self._troubles = Deck(self.chance, troubles)
        self._deeds = Deck(self.chance, DEEDS)

    async def run(self, seconds: float) -> None:
        """Form a cluster, inject faults for the given time, and check it.

        Raises:
            AssertionError: something is wrong.
            TimeoutError: something took too long.
        """
        group = self.group
        ends = time.monotonic() + seconds
        try:
            async with asyncio.timeout(STEP_SECONDS):
                await group.form()
                await group.go_on()
            while True:
                await self.round(min(ends, time.monotonic() + ROUND_SECONDS))
                if time.monotonic() >= ends or self.changes >= MAX_CHANGES:
                    break
                async with asyncio.timeout(STEP_SECONDS):
                    await self.forget()
        except BaseException:
            await self.tell_of_trouble()
            raise
        finally:
            await group.close()

    async def round(self, ends: float) -> None:
        """Run steps until a deadline, then check the history."""
        group = self.group
        while time.monotonic() < ends or self.steps < LEAST_STEPS:
            async with asyncio.timeout(STEP_SECONDS):
                await self.step()
            self.measure()
        self.at = "judge"
        async with asyncio.timeout(STEP_SECONDS):
            histories = await group.histories()
        check(group, histories)
        self.changes += len(histories[0])
        print(
            f"{self.steps} steps, {self.changes:,} changes; at most "
            f"{self.max_disk_bytes / 2**20:.1f} MiB on a disk, "
            f"{self.max_resident_bytes / 2**20:.0f} MiB in a memory",
            flush=True,
        )

    async def step(self) -> None:
        """Inject a fault into one member, act on another, and wait for progress."""
        group = self.group
        trouble, deed = self._troubles.draw(), self._deeds.draw()
        name = self.chance.choice(NAMES)
        if self.chance.random() < 0.5:
            name = await group.master()
        other = self.chance.choice([held for held in NAMES if held != name])
        self.at = f"{name} {trouble.__name__}, {deed.__name__} {other}"
        async with trouble(group, name):
            group.troubled.add(name)
            await group.go_on()
            await deed(group, other)
            await group.go_on()
        group.troubled.clear()
        self.at += ", all go on"
        await group.go_on()
        await self.all_vote()
        self.done.update((trouble.__name__, deed.__name__))
        self.steps += 1

    async def all_vote(self) -> None:
        """Wait until no member is recovering."""
        while True:
            found = [await child.ask("status") for child in self.group.running.values()]
            if not any(status["recovering"] for status in found):
                return
            await asyncio.sleep(0.02)

    async def forget(self) -> None:
        """Discard the checked history, here and in the members."""
        self.at = "forget"
        group = self.group
        await group.insist("forget")
        group.acknowledged.clear()
        for path in group.base.glob("*.operations"):
            path.write_bytes(b"")  # whoever has it open appends
        for child in group.running.values():
            await child.ask("write")

    def measure(self) -> None:
        """See how much of the disk and of the memory the members take."""
        for name in NAMES:
            size = 0
            for file in self.group.directory(name).iterdir():
                with contextlib.suppress(FileNotFoundError):  # compacted in this very moment
                    size += file.stat().st_size
            self.max_disk_bytes = max(self.max_disk_bytes, size)
        resident = [child.resident_bytes() for child in self.group.running.values()]
        self.max_resident_bytes = max(self.max_resident_bytes, *resident)
        assert self.max_disk_bytes < DISK_BYTES, f"{self.max_disk_bytes:,} bytes on a disk"
        assert self.max_resident_bytes < MAX_RESIDENT_BYTES, f"{self.max_resident_bytes:,} bytes"

    async def tell_of_trouble(self) -> None:
        """Report the current actions, and the members' logs and statuses."""
        print(self.group.logs()[-20_000:], file=sys.stderr)
        print(f"step {self.steps + 1}, while: {self.at}; {self.group.refusal}", file=sys.stderr)
        children = tuple(self.group.running.values())
        for child, status in zip(
            children, await asyncio.gather(*map(self.status, children)), strict=True
        ):
            print(child.name, status, file=sys.stderr)

    async def status(self, child: Child) -> object:
        """Return a member's status, if available."""
        try:
            async with asyncio.timeout(3.0):
                return await child.ask("status")
        except (TimeoutError, ConnectionError) as error:
            return repr(error)


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.cluster_lifecycle.soak", description=__doc__
    )
    parser.add_argument("--minutes", type=float, default=20.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1, 1_000_000))
    parser.add_argument("--transport", default="tcp", help="tcp, http or grpc")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}, {arguments.minutes} minutes", flush=True)
    seconds = 60 * arguments.minutes
    faulthandler.dump_traceback_later(seconds + 3 * STEP_SECONDS, exit=True)
    base = Path(tempfile.mkdtemp(prefix="soak-"))
    disks: Disks | None = None
    try:
        try:
            disks = Disks(base / "disks", NAMES)
        except OSError as error:
            print(f"full disks are left out: {error}")
        soak = Soak(base, arguments.seed, disks, arguments.transport)
        asyncio.run(soak.run(seconds))
    finally:
        if disks is not None:
            disks.close()
        shutil.rmtree(base, ignore_errors=True)
    for name, count in sorted(soak.done.items()):
        print(f"{count:6d}  {name}")
    print("nothing that was acknowledged is lost or there twice; all histories are linearizable")


if __name__ == "__main__":
    main()

"""Each simulated member's history equals the committed calls, or names its gap.

The histories are read during the faults too, from the disks of running and of stopped members.
"""

import asyncio
import io
import json
import re
from collections import Counter

import pytest
from msgspec.structs import replace

from clusterconsensus.cli.history.console import Console
from clusterconsensus.cli.history.listing import Listing, Question
from clusterconsensus.cli.history.replayer import Replayer
from clusterconsensus.errors import SnapshotError, StorageError
from clusterconsensus.simulation.faults.plan import draw
from clusterconsensus.simulation.incarnation import DIRECTORY
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.storage.past import Past

MIB = 1024 * 1024
READ_SECONDS = 5.0
CRASHES = ("kill", "kill-master", "close", "restart-all", "isolate-master", "one-accept")
POWER = ("power", "power-all", "power-in-operation", "power-in-snapshot", "power-in-install")
DISKS = ("failed-sync", "failed-write", "full-disk", "rot", "flip-journal", "flip-snapshot", "wipe")


class Reader:
    """Compares the members' histories with what the simulator has seen committed."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.seen = Counter()

    def check_all(self):
        for machine in self.cluster.machines.values():
            if not machine.disk.dead:
                try:
                    past = Past(machine.disk, DIRECTORY)
                    self.check_entries(past)
                    self.check_calls(past)
                except SnapshotError, StorageError:
                    self.seen["refused"] += 1
                for kind in ("snapshot", "journal"):
                    self.seen[kind] += any(
                        f"/archive/{kind}" in each for each in machine.disk.names
                    )

    def check_entries(self, past):
        chosen = self.cluster.ghost.history.chosen
        for period in past.periods(0):
            entries = list(period.entries())
            last_seq = period.base.seq + len(entries)
            assert entries == [chosen[seq] for seq in range(period.base.seq + 1, last_seq + 1)]
            assert bool(period.gap) == (last_seq < period.until.seq)

    def check_calls(self, past):
        output, errors = io.StringIO(), io.StringIO()
        console = Console(output, errors)
        question = Question(None, None, frozenset(), None, is_json=True)
        is_complete = Listing(past, Replayer(past, None, (), console), question, console).run()
        rows = [json.loads(line) for line in output.getvalue().splitlines()]
        listed = Counter(row["entry"] for row in rows if "method" in row)
        notes = errors.getvalue()
        first_seq = next(past.periods(0)).base.seq + 1
        gaps = re.findall(r"no history after (?:entry:(\d+)|the).*? up to entry:(\d+)", notes)
        assert not (gaps and is_complete)
        expected = Counter(
            seq
            for seq, *_ in self.cluster.ghost.order
            if first_seq <= seq <= past.end.seq
            and not any(int(after or 0) < seq <= int(last) for after, last in gaps)
        )
        assert listed == expected, notes
        self.seen["calls"] += listed.total()
        self.seen["gaps"] += len(gaps)
        self.seen["complete"] += is_complete and first_seq == 1
        self.seen["trimmed"] += first_seq > 1


def run(seed, faults, monkeypatch, *, seconds=60.0, archive_bytes=64 * MIB):
    plan = draw(seed, members=3, seconds=seconds, faults=faults)
    settings = replace(
        plan.settings,
        archive_bytes=archive_bytes,
        snapshot_entries=12,
        keep_log_entries=1,
    )
    seen = Counter()
    main = seeds.Trial.main

    async def main_with_reader(trial):
        reader = Reader(trial.cluster)
        running = asyncio.ensure_future(main(trial))
        while not running.done():
            await asyncio.wait([running], timeout=READ_SECONDS)
            reader.check_all()
        seen.update(reader.seen)
        await running

    with monkeypatch.context() as patched:
        patched.setattr(seeds.Trial, "main", main_with_reader)
        violation = seeds.run(replace(plan, settings=settings)).violation
    assert violation is None, f"seed {seed}: {violation.text}"
    return seen


@pytest.mark.essential
def test_history_equals_the_committed_calls_after_power_failures(monkeypatch):
    seen = run(1, POWER, monkeypatch, seconds=10.0)
    assert seen["calls"]
    assert seen["snapshot"]


@pytest.mark.slow
@pytest.mark.parametrize("faults", [CRASHES, POWER, CRASHES + POWER + DISKS], ids=len)
def test_history_equals_the_committed_calls_or_names_its_gap(faults, monkeypatch):
    seen = sum((run(seed, faults, monkeypatch) for seed in range(3)), Counter())
    assert min(seen[each] for each in ("calls", "snapshot", "journal", "complete", "gaps")) > 0, (
        seen
    )
    assert not seen["refused"] or "wipe" in faults


@pytest.mark.slow
def test_trimmed_history_equals_the_later_committed_calls(monkeypatch):
    seen = run(2, CRASHES + POWER, monkeypatch, archive_bytes=MIB // 4)
    assert seen["calls"]
    assert seen["trimmed"]

"""Each action of the collector runs when it is due, and then waits again. Time and the heap are
simulated, so the tests run in this process, where deliberate bugs apply."""

from collections import Counter
from types import SimpleNamespace

import pytest

from clusterconsensus.runtime import collector

MIB = 2**20


class Member:
    """A process with a collector, and its event loop."""

    def __init__(self, patch):
        self.now, self.bytes, self.blocks, self.tracked, self.young = 1000.0, 50 * MIB, 0, 0, 0
        self.garbage_blocks, self.steps, self.delay, self.done = 0, 0, 0, Counter()
        replacements = {
            "footprint": SimpleNamespace(current_bytes=self._size, at_most_bytes=self._size),
            "sys": SimpleNamespace(getallocatedblocks=self._count_blocks),
            "time": SimpleNamespace(thread_time=lambda: 0.045 * self.done["trim"]),
            "collect_in_steps": self._collect,
            "collect_young": self._collect_young,
            "_count_tracked": self._count_tracked,
            "_trim_heap": lambda: self.done.update(["trim"]),
        }
        for name, value in replacements.items():
            patch.setattr(collector, name, value)
        self.tick = collector.Collector(self)._tick
        self.tick()

    def time(self):
        return self.now

    def call_later(self, delay, callback):
        self.delay = delay

    def run(self, seconds=0.0):
        """Let time pass until the next tick, finish its work, and return the counts of actions."""
        before = self.done.copy()
        self.now += seconds
        self.tick()
        while not self.delay:
            self.tick()
        return self.done - before

    def _size(self):
        return int(self.bytes)

    def _count_tracked(self, generation=None):
        if generation == 0:
            return self.young
        self.done["count"] += 1
        return self.tracked

    def _count_blocks(self):
        self.done["blocks"] += 1
        return self.blocks + self.garbage_blocks

    def _collect(self):
        yield from range(self.steps)
        self.done["full"] += 1
        self.garbage_blocks = 0

    def _collect_young(self):
        self.done["young"] += 1
        self.young = 0


@pytest.fixture
def member(monkeypatch):
    return Member(monkeypatch)


def test_daily_collection_waits_for_another_day(member):
    for _ in range(3):
        assert not member.run(collector.FULL_SECONDS - 40)["full"]
        assert [member.run(15)["full"] for _ in range(3)] == [0, 0, 1]


def test_objects_are_counted_once_per_interval(member):
    assert [member.run(6)["count"] for _ in range(6)] == [0, 1, 0, 1, 0, 1]


def test_heap_is_trimmed_for_a_share_of_the_time(member):
    assert [member.run(10)["trim"] for _ in range(11)] == 2 * [1, 0, 0, 0, 0] + [1]


def test_young_objects_are_collected_only_if_they_are_many(member):
    for count, expected in (699, 0), (1, 1), (0, 0), (700, 1):
        member.young += count
        assert member.run()["young"] == expected


def test_collection_for_many_objects_waits_until_they_double_again(member):
    for tracked, expected in (100_001, 1), (100_001, 0), (300_002, 0), (300_003, 1):
        member.tracked = tracked
        assert member.run(10)["full"] == expected


@pytest.mark.parametrize(
    "sizes", [(50, 82, 83, 115, 116), (400, 500, 501, 626, 627), (500, 400, 399, 320, 319)]
)
def test_collection_for_a_change_of_memory_waits_for_another_change(member, sizes):
    member.bytes = sizes[0] * MIB
    member.run()
    for size, expected in zip(sizes[1:], (0, 1, 0, 1), strict=True):
        member.bytes = size * MIB
        assert [member.run()["full"] for _ in range(3)] == [expected, 0, 0]


def test_growing_store_causes_logarithmically_many_collections_and_a_steady_one_none(member):
    while member.bytes < 2048 * MIB:
        member.bytes *= 1.02
        member.run()
    assert 10 <= member.done["full"] <= 16
    member.bytes *= 1.3
    member.run()
    for factor in 100 * (1.2, 1 / 1.2):
        member.bytes *= factor
        assert not member.run(60).keys() & {"full", "blocks"}


def test_ticks_are_quick_only_while_the_memory_changes_fast(member):
    for growth, delay in (0, 0.1), (2, 0.01), (2, 0.01), (0.5, 0.1), (-2, 0.01), (0, 0.1):
        member.bytes += growth * MIB
        member.run()
        assert member.delay == pytest.approx(delay)


def test_blocks_are_limited_only_while_small_objects_become_garbage(member):
    """The memory stays resident, so it does not show the further garbage."""
    member.bytes, member.garbage_blocks = 90 * MIB, 70_000
    assert member.run()["full"]
    for garbage, expected in (65_000, 0), (66_000, 1), (65_000, 0), (66_000, 1):
        member.garbage_blocks = garbage
        assert member.run()["full"] == expected
    for expected in 1, 0, 0:
        member.blocks += 70_000
        assert member.run()["full"] == expected


def test_collection_ends_at_once_if_the_memory_grows_meanwhile(member):
    member.steps = 100
    for growth, collections in (40, 0), (0, 0), (15, 0), (2, 1):
        member.bytes += growth * MIB
        member.tick()
        assert member.done["full"] == collections

"""Schedules the garbage collections of a process that runs nothing but a member.

Python schedules full collections by the number of objects that it tracks, whatever their size. Its
thresholds also mean different things in different versions, so a timer takes over instead.

A few objects of garbage can hold much memory, so a full collection is due whenever the memory has
changed by a quarter. A steady store needs none, and a growing one logarithmically many. Shrinking
counts too, because the garbage that a large member may keep is too much for a small one.

A full collection is short, because it visits neither the imported modules, which the process
freezes before it creates the member, nor a store's keys (``util/tracking``).

The same timer returns free memory to the system. glibc's ``malloc`` shrinks a heap only at its end,
so the gaps that each snapshot's copies leave would otherwise stay resident.
"""

import asyncio
import gc
import math
import sys
import sysconfig
import time
from collections.abc import Generator
from contextlib import suppress

from clusterconsensus.runtime import footprint
from clusterconsensus.runtime.call_thread import defer_if_busy
from clusterconsensus.runtime.short_collections import collect_in_steps, collect_young
from clusterconsensus.util.memory import is_building

INTERVAL_SECONDS = 0.1
FAST_CHANGE_BYTES = 1024 * 1024
"""After a change by this much, the next interval is a tenth as long."""
YOUNG_OBJECTS = 700
"""Fewer new objects than this are not worth a collection."""

SPARE_SHARE, MIN_SPARE_BYTES = 0.25, 32 * 1024 * 1024
"""A full collection is due when the memory has changed by this share, and by at least this much.
That is half of what garbage may add; the rest allows for the time until the collection ends."""
BLOCK_BYTES = 512
"""The largest block of Python's allocator for small objects."""

COUNT_SECONDS = 10.0
"""How often the tracked objects are counted."""
SPARE_OBJECTS = 100_000
"""It is also due when the tracked objects have doubled, and grown by this many more."""
FULL_SECONDS = 24 * 3600.0
"""It is also due after this time."""
MAX_TRIM_SHARE = 0.001
"""The share of time for returning free memory, which takes longer in a heap with more gaps."""


class Collector:
    """A replacement for Python's automatic collections. An application's process must have none."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        now = loop.time()
        self._counted_at = now
        """When the tracked objects were last counted."""
        self._collected_at = now
        """When the last full collection ended."""
        self._trim_at = now
        """The earliest time at which free memory is returned to the system again."""
        self._baseline_objects = _count_tracked()
        """The number of tracked objects after the last full collection, or after building a state.
        """
        self._memory_bytes = self._lowest_bytes = self._highest_bytes = footprint.current_bytes()
        """The memory now, and its extremes since the last full collection."""
        self._max_blocks = math.inf
        """The number of allocated blocks above which a full collection is due."""
        self._has_loaded_state = False
        """Whether a state has been loaded since the last check for a full collection."""
        self._full_collection: Generator[None] | None = None
        """The full collection in progress."""
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        # Without the GIL, every collection is a full one.
        if gc.isenabled() and not sysconfig.get_config_var("Py_GIL_DISABLED"):
            gc.disable()
            self._tick()

    def __exit__(self, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            self._full_collection = None
            gc.enable()

    def _tick_now(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._tick()

    def _tick(self) -> None:
        """Measure the memory, do the collection work that is due, and schedule the next tick."""
        if defer_if_busy(self._tick_now):
            # A large call has millions of temporary objects. Any other work on them would take so
            # long that the master lost its role before the call could commit.
            self._timer = self._loop.call_later(INTERVAL_SECONDS / 10, self._tick)
            gc.collect(0)
            return
        bytes_before = self._memory_bytes
        try:
            self._measure()
            is_loading_state = is_building()
            if is_loading_state:
                # A snapshot is being loaded. The new state is large and is not garbage, so a full
                # collection would be slow and would free little.
                self._has_loaded_state = True
                self._full_collection = None  # abandon a full collection in progress
                if _count_tracked(generation=0) >= YOUNG_OBJECTS:
                    # Python stops tracking tuples of plain values when it collects them, so later
                    # full collections need not visit the state's tuples.
                    collect_young()
            elif self._full_collection is None:
                self._collect_if_due()
            else:
                self._advance(self._full_collection)
        finally:
            is_changing_fast = abs(self._memory_bytes - bytes_before) > FAST_CHANGE_BYTES
            seconds = INTERVAL_SECONDS / (10 if is_changing_fast else 1)
            # A full collection in progress takes its next step without a pause.
            self._timer = self._loop.call_later(0 if self._full_collection else seconds, self._tick)

    def _measure(self) -> None:
        with suppress(OSError):
            self._memory_bytes = footprint.current_bytes()
        self._lowest_bytes = min(self._lowest_bytes, self._memory_bytes)
        self._highest_bytes = max(self._highest_bytes, self._memory_bytes)

    def _collect_if_due(self) -> None:
        """Collect the young objects, trim the heap now and then, and begin a due full collection.

        A full collection is due when the memory in use has changed much since the last one, when
        there are too many allocated blocks or tracked objects, or when ``FULL_SECONDS`` have
        passed.
        """
        now = self._loop.time()
        if _count_tracked(generation=0) >= YOUNG_OBJECTS:
            collect_young()
        # A newly loaded state is not garbage, so its objects become the baseline.
        if self._has_loaded_state:
            self._has_loaded_state = False
            self._baseline_objects = _count_tracked()
            self._counted_at = now
        memory_change = self._highest_bytes - self._lowest_bytes
        is_full_due = memory_change > _tolerated_change(self._lowest_bytes)
        # Counting the blocks takes a millisecond in a large heap, so it is skipped without a limit.
        if self._max_blocks < math.inf:
            is_full_due |= sys.getallocatedblocks() > self._max_blocks
        # Counting the objects is slow too, so the remaining checks are made only now and then.
        if now - self._counted_at >= COUNT_SECONDS:
            self._counted_at = now
            max_objects = 2 * self._baseline_objects + SPARE_OBJECTS
            is_full_due |= _count_tracked() > max_objects
            is_full_due |= now - self._collected_at >= FULL_SECONDS
            self._trim_if_due(now)
        if is_full_due:
            self._full_collection = self._collect()
            # ``_advance`` finishes the collection at once if the memory grows much from here.
            self._lowest_bytes = self._memory_bytes

    def _trim_if_due(self, now: float) -> None:
        """Return free memory to the system, using at most ``MAX_TRIM_SHARE`` of the time."""
        if now >= self._trim_at:
            started = time.thread_time()  # CPU time, so that a frozen process adds none
            _trim_heap()
            self._trim_at = now + (time.thread_time() - started) / MAX_TRIM_SHARE

    def _advance(self, steps: Generator[None]) -> None:
        """Take one step, or all of them if the memory grows too fast to wait."""
        growth = self._memory_bytes - self._lowest_bytes
        is_urgent = growth > _tolerated_change(self._lowest_bytes) / 2
        for _ in steps:
            if not is_urgent:
                return
        self._full_collection = None

    def _collect(self) -> Generator[None]:
        """Run a full collection in steps, and record the baselines for the next one."""
        blocks_before = sys.getallocatedblocks()
        yield from collect_in_steps()
        _trim_heap()
        self._measure()
        self._lowest_bytes = self._highest_bytes = self._memory_bytes
        self._baseline_objects = _count_tracked()
        self._collected_at = self._loop.time()
        # Freed small objects leave gaps that stay resident, and new garbage could fill those
        # without raising the measured memory. So if this collection has freed many blocks, growth
        # in the number of blocks triggers the next one too.
        blocks = sys.getallocatedblocks()
        spare_blocks = _tolerated_change(self._memory_bytes) / BLOCK_BYTES
        has_freed_many = blocks_before - blocks > spare_blocks / 4
        self._max_blocks = blocks + spare_blocks if has_freed_many else math.inf


def _tolerated_change(size: int) -> float:
    """Return by how many bytes a memory of this size may change without a full collection."""
    return max(MIN_SPARE_BYTES, SPARE_SHARE * min(size, footprint.at_most_bytes()))


def _trim_heap() -> None:
    with suppress(ImportError, AttributeError):  # Python can lack ctypes, and only glibc trims
        import ctypes

        ctypes.pythonapi.malloc_trim(ctypes.c_size_t(0))


def _count_tracked(generation: int | None = None) -> int:
    """Count the objects of one generation, or of all.

    ``gc.get_count`` subtracts freed old objects, so it stays low while a full cache replaces them.
    No other thread may run while the list exists: a listed tuple could not be completed.
    """
    return sum(map(len, map(gc.get_objects, [generation])))

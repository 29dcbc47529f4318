"""Schedules the garbage collections of a process that runs nothing but a member.

A full collection visits every key of a store. Python schedules it by the number of objects that it
tracks, which keys are not, so it runs as often as for a small heap. Its thresholds mean different
things in different versions, so a timer takes over instead.

Cyclic garbage consists of tracked objects, and counting those does not visit the keys. A member
that leaves no such garbage therefore needs no full collection, however much its store grows.

The same timer returns free memory to the system. glibc's ``malloc`` shrinks a heap only at its end,
so the gaps that each snapshot's copies leave would otherwise stay resident.
"""

from __future__ import annotations

import asyncio
import gc
import sysconfig
import time
from contextlib import suppress
from itertools import chain
from operator import call

from clusterconsensus.util.memory import is_building, promote

INTERVAL_SECONDS = 0.1
YOUNG_OBJECTS = 700
"""Fewer new objects than this are not worth a collection."""
MAX_YOUNG_ITEMS = 100_000
"""If new lists have more items, all new objects are promoted without a collection, which would
visit each item. That happens after a snapshot, when writes replace blocks of keys with copies."""

COUNT_SECONDS = 10.0
"""How often the tracked objects are counted."""
SPARE_OBJECTS = 100_000
"""A full collection is due when the tracked objects have doubled, and grown by this many more."""
FULL_SECONDS = 24 * 3600.0
"""It is also due after this time, because a few objects of garbage can hold much memory."""
MAX_TRIM_SHARE = 0.001
"""The share of time for returning free memory, which takes longer in a heap with more gaps."""


class Collector:
    """A replacement for Python's automatic collections. An application's process must have none."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._counted_at = self._collected_at = self._trim_at = loop.time()
        self._survivors = _count_tracked()
        self._has_built = False
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        # Without the GIL, every collection is a full one.
        if gc.isenabled() and not sysconfig.get_config_var("Py_GIL_DISABLED"):
            gc.disable()
            self._tick()

    def __exit__(self, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
            gc.enable()

    def _tick(self) -> None:
        self._timer = self._loop.call_later(INTERVAL_SECONDS, self._tick)
        if is_building():  # a state's new containers are large, and none of them is garbage
            self._has_built = True
            return
        now = self._loop.time()
        if self._has_built:
            promote()
            self._has_built, self._survivors, self._counted_at = False, _count_tracked(), now
        if gc.get_count()[0] >= YOUNG_OBJECTS:
            _collect_young()
        if now - self._counted_at >= COUNT_SECONDS:
            self._counted_at = now
            has_grown = _count_tracked() > 2 * self._survivors + SPARE_OBJECTS
            if has_grown or now - self._collected_at >= FULL_SECONDS:
                gc.collect()
                self._survivors, self._collected_at = _count_tracked(), now
            if now >= self._trim_at:
                started = time.thread_time()  # a freeze must not count
                _trim_heap()
                self._trim_at = now + (time.thread_time() - started) / MAX_TRIM_SHARE


def _trim_heap() -> None:
    with suppress(ImportError, AttributeError):  # Python can lack ctypes, and only glibc trims
        import ctypes

        ctypes.pythonapi.malloc_trim(ctypes.c_size_t(0))


def _collect_young() -> None:
    with suppress(Exception):  # ``isinstance`` can fail for a proxy, such as that of a dead object
        if _count_young_items() > MAX_YOUNG_ITEMS and promote():
            return
    gc.collect(0)


def _count_young_items() -> int:
    """As in ``_count_tracked``, no Python code runs while the list of objects exists."""
    young = chain.from_iterable(map(gc.get_objects, [0]))
    return sum(map(len, filter(list.__instancecheck__, young)))


def _count_tracked() -> int:
    """Let no other thread run while the list exists: a listed tuple could not be completed."""
    return sum(map(len, map(call, [gc.get_objects])))

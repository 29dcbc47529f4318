"""Schedules the garbage collections of a process that runs nothing but a member.

A full collection visits every key of a store. Python schedules it by the number of objects that it
tracks, which keys are not, so it runs as often as for a small heap. Its thresholds mean different
things in different versions, so a timer takes over instead.

Cyclic garbage consists of tracked objects, and counting those does not visit the keys. A member
that leaves no such garbage therefore needs no full collection, however much its store grows.
"""

from __future__ import annotations

import asyncio
import gc
import sysconfig
import time
from operator import call

from clusterconsensus.util.memory import is_building, promote

INTERVAL_SECONDS = 0.1
"""How often the new objects are collected. That takes as long as they have items, which Python's
count of them does not show: after a snapshot, each write replaces a block of keys with a copy."""
BUSY_INTERVAL_SECONDS = 0.02
"""The interval after the loop has worked for half as long, which bounds the number of copies."""

COUNT_SECONDS = 10.0
"""How often the tracked objects are counted."""
SPARE_OBJECTS = 100_000
"""A full collection is due when the tracked objects have doubled, and grown by this many more."""
FULL_SECONDS = 24 * 3600.0
"""It is also due after this time, because a few objects of garbage can hold much memory."""


class Collector:
    """A replacement for Python's automatic collections. An application's process must have none."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._counted_at = self._collected_at = loop.time()
        self._survivors = _count_tracked()
        self._has_built = False
        self._cpu_seconds = time.thread_time()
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
        before, self._cpu_seconds = self._cpu_seconds, time.thread_time()
        is_busy = self._cpu_seconds - before >= BUSY_INTERVAL_SECONDS / 2
        interval = BUSY_INTERVAL_SECONDS if is_busy else INTERVAL_SECONDS
        self._timer = self._loop.call_later(interval, self._tick)
        if is_building():  # a state's new containers are large, and none of them is garbage
            self._has_built = True
            return
        now = self._loop.time()
        if self._has_built:
            promote()
            self._has_built, self._survivors, self._counted_at = False, _count_tracked(), now
            return
        gc.collect(0)
        if now - self._counted_at >= COUNT_SECONDS:
            self._counted_at = now
            has_grown = _count_tracked() > 2 * self._survivors + SPARE_OBJECTS
            if has_grown or now - self._collected_at >= FULL_SECONDS:
                gc.collect()
                self._survivors, self._collected_at = _count_tracked(), now


def _count_tracked() -> int:
    """Let no other thread run while the list exists: a listed tuple could not be completed."""
    return sum(map(len, map(call, [gc.get_objects])))

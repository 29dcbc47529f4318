"""Schedules the garbage collections of a process that runs nothing but a member.

A full collection visits every key of a store. Python schedules it by the number of objects that it
tracks, which keys are not, so it runs as often as for a small heap. Its thresholds mean different
things in different versions, so a task takes over instead.

Cyclic garbage consists of tracked objects, and counting those does not visit the keys. A member
that leaves no such garbage therefore needs no full collection, however much its store grows.
"""

from __future__ import annotations

import asyncio
import gc
import sysconfig

INTERVAL_SECONDS = 0.1
YOUNG_OBJECTS = 700
"""Fewer new objects than this are not worth a collection."""

COUNT_SECONDS = 10.0
"""How often the tracked objects are counted."""
SPARE_OBJECTS = 100_000
"""A full collection is due when the tracked objects have doubled, and grown by this many more."""
FULL_SECONDS = 24 * 3600.0
"""It is also due after this time, because a few objects of garbage can hold much memory."""


async def collect_garbage() -> None:
    """Replace Python's automatic collections until cancelled. Never run this in an application."""
    if not gc.isenabled() or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return  # without the GIL, every collection is a full one
    now = asyncio.get_running_loop().time
    counted_at = collected_at = now()
    survivors = len(gc.get_objects())
    gc.disable()
    try:
        while True:
            await asyncio.sleep(INTERVAL_SECONDS)
            if gc.get_count()[0] >= YOUNG_OBJECTS:
                gc.collect(0)
            if now() - counted_at >= COUNT_SECONDS:
                counted_at = now()
                has_grown = len(gc.get_objects()) > 2 * survivors + SPARE_OBJECTS
                if has_grown or counted_at - collected_at >= FULL_SECONDS:
                    gc.collect()
                    survivors, collected_at = len(gc.get_objects()), counted_at
    finally:
        gc.enable()

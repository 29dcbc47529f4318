"""Builds, sorts and frees large states without holding the interpreter lock for long.

A full garbage collection and the freeing of a container are single operations that take as long as
the state is large. In whichever thread they run, they block the event loop.
"""

import asyncio
import gc
import heapq
import math
import os
import sys
import sysconfig
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import batched, compress
from operator import call
from typing import Any

STEP_OBJECTS = 200
"""The number of objects that one step of ``release`` handles."""
SLICE_OBJECTS = 4_000
"""The same for one iteration of the event loop."""

SORTED_AT_ONCE = 4096
"""Sorting holds the interpreter lock, so in any thread it blocks the event loop."""

_CONTAINERS = frozenset((dict, list, set))
_IS_FREEZING_QUICK = not sysconfig.get_config_var("Py_GIL_DISABLED")

_active: set[object] = set()
"""One callback for each block. A forked child lacks the threads that would remove them."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_active.clear)


def promote() -> bool:
    """Move all objects to the oldest generation, without counting them towards a full collection.

    That takes constant time, and changes no setting of the collector. It would unfreeze what the
    application has frozen, so then this returns False instead, which may take long to find out.
    """
    if not _IS_FREEZING_QUICK or gc.get_freeze_count():
        return False
    list(map(call, (gc.freeze, gc.unfreeze)))  # no other thread can run in between
    return True


def is_building() -> bool:
    """Return whether any thread is in a ``long_lived_allocations`` block."""
    return bool(_active)


@contextmanager
def long_lived_allocations() -> Iterator[None]:
    """Promote the survivors of each young collection, so that a block triggers no full one."""
    may_promote = True

    def on_collection(phase: str, info: object) -> None:
        nonlocal may_promote
        if phase == "stop" and may_promote and on_collection in _active:
            may_promote = promote()

    _active.add(on_collection)
    gc.callbacks.append(on_collection)
    try:
        yield
    finally:
        _active.discard(on_collection)
        gc.callbacks.remove(on_collection)


def sorted_in_runs[T](items: Sequence[T], key: Callable[[T], Any]) -> list[T]:
    """Sort stably, in short runs, between which other threads can run."""
    runs = [sorted(run, key=key) for run in batched(items, SORTED_AT_ONCE, strict=False)]
    return list(heapq.merge(*runs, key=key))


def release(objects: list[object], limit: float = math.inf) -> None:
    """Empty a list, and free what only it refers to. No other object is modified.

    Other threads can run between the steps. After about ``limit`` objects, the rest stays listed.
    """
    while objects and limit > 0:
        parts = _take_apart(_pop_unshared(objects))
        objects += parts
        limit -= STEP_OBJECTS + len(parts)
        del parts


def _pop_unshared(objects: list[object]) -> list[object]:
    """Remove the last objects of a list, and return those that nothing else refers to."""
    # The new object shows the reference count of such an object.
    batch = [object(), *{id(each): each for each in objects[-STEP_OBJECTS:]}.values()]
    del objects[-STEP_OBJECTS:]
    counts = list(map(sys.getrefcount, batch))
    return list(compress(batch, map(counts[0].__eq__, counts)))


def _take_apart(unshared: list[Any]) -> list[object]:
    """Return the parts of objects. A large container gives up some items, and is returned too."""
    parts: list[object] = []
    for each in unshared:
        if type(each) in _CONTAINERS and len(each) > STEP_OBJECTS:
            take = each.popitem if type(each) is dict else each.pop
            parts += (each, *[take() for _ in range(STEP_OBJECTS)])
        else:
            parts += gc.get_referents(each)
    return parts


def release_soon(objects: list[Any]) -> None:
    """Run ``release`` in slices of the running event loop, or at once if there is none."""
    release(objects, SLICE_OBJECTS)
    try:
        if objects:
            asyncio.get_running_loop().call_soon(release_soon, objects)
    except RuntimeError:
        release(objects)

"""A full garbage collection that does not visit the keys of a store in one long pause.

A store keeps its keys in lists, and a collection visits each item of each list. But a list without
tracked items cannot be part of a cycle. Such lists are therefore found in steps beforehand, and
are untracked for the duration, as the interpreter does by itself with such tuples.

A list may gain a tracked item meanwhile. That is safe: a collection keeps every object to which
an untracked one refers.
"""

from __future__ import annotations

import gc
from collections.abc import Generator
from contextlib import suppress
from itertools import chain
from operator import call
from typing import Any

from clusterconsensus.util.memory import SLICE_OBJECTS, release

MIN_ITEMS = 16
"""Visiting a shorter list costs less than untracking it."""
STEP_ITEMS = 50_000
"""The number of items that one step examines."""


def collect_in_steps() -> Generator[None, None, None]:
    """Free all cyclic garbage. Only one such generator may run at a time; it can be closed."""
    lists: list[Any] = []
    # Python can lack ctypes, and ``isinstance`` can fail for a proxy. The pause is longer then.
    with suppress(Exception):
        from ctypes import PYFUNCTYPE, py_object, pythonapi

        track = PYFUNCTYPE(None, py_object)(("PyObject_GC_Track", pythonapi))
        untrack = PYFUNCTYPE(None, py_object)(("PyObject_GC_UnTrack", pythonapi))
        lists = _tracked_lists()
    untracked: list[Any] = []
    items = 0
    try:
        while lists:  # a loop variable would keep garbage alive
            if type(lists[-1]) is list and len(lists[-1]) >= MIN_ITEMS:
                items += len(lists[-1])
                # Unlike iteration, ``get_referents`` is safe for a list that C code is filling.
                if not any(map(gc.is_tracked, gc.get_referents(lists[-1]))):
                    untracked.append(lists[-1])
                    untrack(lists[-1])
            del lists[-1]
            if items >= STEP_ITEMS:
                items = 0
                yield
        gc.collect()
        yield
    finally:
        lists.clear()  # it may contain itself
        for index in range(len(untracked)):
            track(untracked[index])
    while untracked:  # some belonged to garbage, or to a state that has been replaced
        yield
        release(untracked, SLICE_OBJECTS)


def _tracked_lists() -> list[Any]:
    """Let no other thread run while all objects are listed: it could not complete a tuple."""
    return list(filter(list.__instancecheck__, chain.from_iterable(map(call, [gc.get_objects]))))

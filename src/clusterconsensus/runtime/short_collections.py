"""Garbage collections that do not visit long lists in one pause.

A collection visits each item of each list. But a list without tracked items cannot be part of a
cycle. Before a full collection, such lists are therefore found in steps, and are untracked for the
duration, as the interpreter does by itself with such tuples.

A list may gain a tracked item meanwhile. That is safe: a collection keeps every object to which
an untracked one refers.
"""

import gc
from collections.abc import Generator
from functools import partial
from itertools import accumulate, chain, compress, repeat
from operator import call, is_
from typing import Any, cast

from clusterconsensus.util.memory import SLICE_OBJECTS, release
from clusterconsensus.util.tracking import track, untrack

MIN_ITEMS = 16
"""Visiting a shorter list costs less than untracking it."""
STEP_ITEMS = 50_000
"""The number of items that one step examines."""


def collect_young() -> None:
    """Collect the new objects, but skip the longest lists to keep the pause short.

    The shortest lists are visited, up to ``STEP_ITEMS`` items in all; the others stay new. This
    must not run between the steps of a full collection.
    """
    # Begin with all new lists, shortest first, and take out those that fit the budget together.
    skipped_lists = sorted(_tracked_lists(generation=0), key=len)
    fitting_count = sum(total <= STEP_ITEMS for total in accumulate(map(len, skipped_lists)))
    del skipped_lists[:fitting_count]
    # The collector does not visit an untracked list.
    for skipped in skipped_lists:
        untrack(skipped)
    try:
        gc.collect(0)
    finally:
        for skipped in skipped_lists:
            track(skipped)


def collect_in_steps() -> Generator[None]:
    """Free all cyclic garbage, yielding between steps to keep each pause short.

    Long lists that hold no tracked object are untracked meanwhile, so the collection skips them.
    Only one such generator may run at a time; it can be closed.
    """
    lists = _tracked_lists()
    untracked: list[Any] = []
    items_in_step = 0
    try:
        # Examine and drop the last list each time. A loop variable would keep garbage alive.
        while lists:
            if len(lists[-1]) >= MIN_ITEMS:
                items_in_step += len(lists[-1])
                # Unlike iteration, ``get_referents`` is safe for a list that C code is filling.
                if not any(map(gc.is_tracked, gc.get_referents(lists[-1]))):
                    untracked.append(lists[-1])
                    untrack(lists[-1])
            del lists[-1]
            if items_in_step >= STEP_ITEMS:
                items_in_step = 0
                yield
        gc.collect()
        yield
    finally:
        # By index, because a loop variable would keep the last list alive.
        for index in range(len(untracked)):
            track(untracked[index])
    # ``untracked`` may now hold the last reference to some lists. Freeing those takes time too, so
    # ``release`` empties it a few objects at a time.
    while untracked:
        yield
        release(untracked, SLICE_OBJECTS)


def _tracked_lists(generation: int | None = None) -> list[Any]:
    """Return the lists that the garbage collector tracks in one generation, or in all.

    The listing of all objects may include a tuple that another thread is still building, and that
    thread would fail on the extra reference. So no thread switch may happen while the listing
    exists. Threads switch only in Python code, so all three steps run inside one ``map``.
    """
    objects: list[Any] = []
    # These two iterators are lazy: they do their work only when a step consumes them.
    all_objects = chain.from_iterable(map(gc.get_objects, [generation]))
    only_lists = compress(objects, map(is_, map(type, objects), repeat(list)))
    list_all_objects = partial(objects.extend, all_objects)
    pick_the_lists: partial[list[Any]] = partial(list, only_lists)
    steps: list[Any] = [list_all_objects, pick_the_lists, objects.clear]
    _, lists, _ = map(call, steps)
    return cast(list[Any], lists)

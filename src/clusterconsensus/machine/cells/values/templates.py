"""Keeps a large dict between calls, because a copy is ten times as quick as hashing its keys."""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, takewhile
from operator import is_
from typing import Any

MIN_RUNS = 4
"""A dict with fewer runs of keys gets no template."""

type Run = Sequence[Any]
"""The items of a lane's segment. Each reader gets the same run only for an unchanged chunk."""


def joined(runs: list[Run]) -> list[Any]:
    """Return the items of some runs in a new list."""
    items: list[Any] = []
    for run in runs:
        items += run
    return items


class Template:
    """A dict that no call gets, and the runs from which it was last made."""

    def __init__(self) -> None:
        self._items: dict[Any, Any] = {}
        self._key_runs: list[Run] = []
        self._value_runs: dict[int, Run] = {}
        """By the position of the first value."""

    def items_of(self, key_runs: list[Run], value_runs: list[Run]) -> dict[Any, Any]:
        """Give the dict other keys and values, and return it for a copy."""
        items = self._items
        starts = [0, *accumulate(map(len, key_runs))]
        same_count = sum(takewhile(bool, map(is_, self._key_runs, key_runs, strict=False)))
        kept_count = starts[same_count]
        self._key_runs = []  # until the dict is known to be complete
        if kept_count <= len(items) // 2:
            kept_count = 0
            items.clear()
        while len(items) > kept_count:
            items.popitem()
        earlier, self._value_runs = self._value_runs, {}
        end = 0
        for run in value_runs:
            start, end = end, end + len(run)
            self._value_runs[start] = run
            if end > kept_count or earlier.get(start) is not run:
                first = bisect_right(starts, start) - 1
                last = bisect_left(starts, end)
                keys = joined(key_runs[first:last])[start - starts[first] : end - starts[first]]
                items.update(zip(keys, run, strict=True))
        if len(items) == starts[-1]:  # no two keys have become equal
            self._key_runs = key_runs
        return items

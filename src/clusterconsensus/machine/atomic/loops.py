"""Keeps a loop over a plain dict from skipping items when an inner call is undone.

A dict's iterator counts slots, including those that removed keys have left empty. The undo refills
the dict without empty slots, so a loop keeps its position only if there were none. Such a loop
shows itself in an attempt without savepoints, where Python stops it. The next attempt then begins
without empty slots, and fails if it needs to refill a dict that has got some since.
"""

from collections import OrderedDict
from collections.abc import Iterable
from operator import is_
from typing import Any

LOST_POSITION = (
    "a failed inner call has changed the keys of a dict during a loop: loop over a copy, as in "
    "list(self.items), or use a Table"
)


def is_stopped_loop(error: BaseException) -> bool:
    """Return whether an exception is that of a loop whose dict has changed."""
    return type(error) is RuntimeError and str(error).endswith("during iteration")


class FirstKeys:
    """The keys of some dicts at the start of an attempt. Creating it removes their empty slots."""

    def __init__(self, objects: Iterable[Any]) -> None:
        self._by_id: dict[int, tuple[dict[Any, Any], list[Any]]] = {}
        for each in objects:
            if isinstance(each, dict) and not isinstance(each, OrderedDict):
                items = [*dict.items(each)]
                dict.clear(each)
                dict.update(each, items)
                self._by_id[id(each)] = each, [*dict.keys(each)]

    def now(self, ids: Iterable[int]) -> dict[int, list[Any]]:
        """Return the current keys of those dicts that have one of some ids."""
        return {each: [*dict.keys(self._by_id[each][0])] for each in ids if each in self._by_id}

    def has_lost_slots(self, before_undo: dict[int, list[Any]]) -> bool:
        """Return whether an undo refilled a dict with empty slots, given ``now`` before it."""
        for each, keys in self.now(before_undo).items():
            _, first = self._by_id[each]
            has_empty_slots = len(keys) < len(first) or not all(map(is_, keys, first))
            if has_empty_slots and keys != before_undo[each]:
                return True
        return False

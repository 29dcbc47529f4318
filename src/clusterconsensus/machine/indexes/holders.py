"""Finds the rows of a table that a call may have changed, by whichever reference it has used.

The undo log has seen every object that a call can change. This maps such objects back to rows.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from clusterconsensus.codec.annotations import field_types
from clusterconsensus.codec.kinds import Shape, kind_of
from clusterconsensus.codec.records import has_frozen_fields
from clusterconsensus.machine.atomic.layouts import LAYOUTS
from clusterconsensus.machine.atomic.plan import are_immutable
from clusterconsensus.machine.atomic.table import Table
from clusterconsensus.machine.atomic.undo_log import reachable
from clusterconsensus.util.tracking import acyclic


class _Shared(NamedTuple):
    keys: set[Any]
    content: list[int]
    """The ids of what the part referred to after the last call. If it still does, its rows need no
    look. During a call, the undo log keeps those objects, and so their ids."""


class Holders:
    """By the id of each mutable part of a row, the keys of the rows that contain it."""

    __slots__ = ("shared", "sole")

    def __init__(self) -> None:
        self.sole: dict[int, Any] = acyclic({})
        self.shared: dict[int, _Shared] = {}

    def link_all(self, keys: Sequence[Any], rows: Sequence[Any]) -> None:
        """Note the parts of many rows."""
        if all(map(_is_only_part, set(map(type, rows)))):
            holders = dict(zip(map(id, rows), keys, strict=True))
            are_new = holders.keys().isdisjoint(self.sole.keys()) and not self.shared
            if are_new and len(holders) == len(rows):
                self.sole.update(holders)
                return
        for key, row in zip(keys, rows, strict=True):
            self.link(key, row)

    def link(self, key: Any, row: Any) -> None:
        """Note the parts of a row."""
        for part in mutable_parts(row):
            number = id(part)
            if shared := self.shared.get(number):
                shared.keys.add(key)
            elif (other := self.sole.setdefault(number, key)) is not key and other != key:
                del self.sole[number]
                self.shared[number] = _Shared({key, other}, _content_of(part))

    def unlink(self, keys: Collection[Any], parts: Iterable[int]) -> None:
        """Forget that some rows contain some parts, given by id."""
        for number in parts:
            if shared := self.shared.get(number):
                fewer, more = sorted((keys, shared.keys), key=len)
                shared.keys.difference_update([key for key in fewer if key in more])
                if not shared.keys:
                    del self.shared[number]
            elif number in self.sole and self.sole[number] in keys:
                del self.sole[number]

    def sole_holders(self, parts: Iterable[int]) -> Iterator[Any]:
        """Iterate over the keys of the rows that alone contain some parts, given by id."""
        return map(self.sole.__getitem__, filter(self.sole.__contains__, parts))

    def holders_if_changed(self, part: Any) -> Collection[Any]:
        """Return the keys of the rows that share a part, or none if the part is unchanged."""
        keys, before = self.shared[id(part)]
        is_buffer = hasattr(part, "__buffer__")  # it has no references, so it counts as changed
        return keys if is_buffer or _content_of(part) != before else ()


def mutable_parts(row: Any) -> Iterable[Any]:
    """Return the objects within a row that a call can change, perhaps with the row itself."""
    if _is_only_part(row.__class__):
        return (row,)
    return [part for part in reachable([row], Table) if _can_change(part.__class__)]


@lru_cache(maxsize=1024)
def _can_change(kind: type) -> bool:
    try:
        return bool(LAYOUTS[kind]) and kind_of(kind).is_mutable
    except TypeError:  # no call can get hold of it
        return False


@lru_cache(maxsize=1024)
def _is_only_part(kind: Any) -> bool:
    """Return whether a class is a mutable record whose fields are declared immutable."""
    if kind_of(kind).shape is not Shape.RECORD or has_frozen_fields(kind):
        return False
    has_more = getattr(kind, "__private_attributes__", None) or (
        getattr(kind, "model_config", {}).get("extra") == "allow"
    )
    try:
        return not has_more and are_immutable(*field_types(kind).values())
    except NameError:  # a field's type exists only for type checkers
        return False


def _content_of(part: Any) -> list[int]:
    return [id(each) for save in LAYOUTS[type(part)] for each in save(part, [])]

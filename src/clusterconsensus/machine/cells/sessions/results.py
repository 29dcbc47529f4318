"""Detaches what leaves a session from it: a result, or an exception."""

from collections.abc import Collection
from contextlib import suppress
from copy import deepcopy
from operator import is_
from typing import Any

from clusterconsensus.codec.kinds import LEAVES, Shape, kind_of
from clusterconsensus.machine.table_views import is_view, plain_view


def without_views(value: Any, skipped: Collection[type] = ()) -> Any:
    """Return a value with a dict for each table or lookup in it. The value is not modified.

    To save time, the records of some ``skipped`` classes are not searched.
    """
    return value if type(value) in LEAVES else _plain(value, skipped, {})


def _may_hold_view(cls: type, skipped: Collection[type]) -> bool:
    kind = kind_of(cls)
    is_skipped = kind.shape is Shape.SCALAR or (kind.shape is Shape.RECORD and cls in skipped)
    return kind.is_declarable and not is_skipped


def _plain(value: Any, skipped: Collection[type], done: dict[int, Any]) -> Any:
    cls = type(value)
    if not _may_hold_view(cls, skipped):
        return plain_view(value) if is_view(cls) else value
    if id(value) not in done:
        done[id(value)] = value  # it may contain itself
        kind = kind_of(cls)
        parts = kind.parts(value)
        others = set(map(type, parts)) - LEAVES
        if searched := {each for each in others if _may_hold_view(each, skipped) or is_view(each)}:
            plain = [
                _plain(each, skipped, done) if type(each) in searched else each for each in parts
            ]
            if not all(map(is_, plain, parts, strict=True)):
                done[id(value)] = kind.rebuild(value, plain)
    return done[id(value)]


def detach(error: BaseException) -> None:
    """Give an exception its own copy of the values that it was raised with.

    An undo would otherwise change them, and a view among them would end with its session.
    """
    with suppress(Exception):  # a value cannot be copied
        state: Any = object.__getstate__(error) or {}
        attributes = (state[0] or {}) | state[1] if type(state) is tuple else state
        if LEAVES.issuperset(map(type, (*error.args, *attributes.values()))):
            return
        arguments, attributes = deepcopy(without_views((error.args, attributes)))
        for name, value in {"args": arguments, **attributes}.items():
            object.__setattr__(error, name, value)

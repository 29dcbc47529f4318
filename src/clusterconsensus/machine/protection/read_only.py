"""Runs a function on a machine, and undoes whatever it changes.

Unlike ``ownership``, this checks every call, so the cost must not grow with the whole state. The
function receives a small object as it is, after a ``ShallowCopy``. For a large one it receives a
stand-in, which passes lookups on without a copy. Any other use of a large object copies it.

That would make every *scan* of a large container many times slower. So once a function has passed,
its scans are checked as in ``ownership``: within a time budget, and up to a fixed size.
"""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from inspect import getattr_static
from time import thread_time
from types import MethodType
from typing import Any

import msgspec

from clusterconsensus.codec.canonical import canonical
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.machine.base import Machine
from clusterconsensus.machine.protection.interception import refusal
from clusterconsensus.machine.protection.shallow_copy import CONTAINERS, MAX_COST, ShallowCopy
from clusterconsensus.machine.protection.time_budget import TimeBudget

SMALL_COST = 2_000
"""The largest copy that is made in advance; see ``shallow_copy.MAX_COST``."""

_SCANS = ("keys", "values", "items", "copy", "count", "index", "most_common", "total")

Budgets = dict[str, TimeBudget | None]
"""The time for checking the scans of each function that has run; None if it ever made a change."""


def run_read_only(
    machine: Machine, name: str, function: Callable[[Any], Any], budgets: Budgets
) -> bytes:
    """Call a function with a machine, and return its encoded result. It may be called twice.

    Raises:
        InvalidChangeError: the function changed the machine, which has been restored.
    """

    def attempt(provide: Callable[[_Copies, Any], Any]) -> bytes:
        copies = _Copies(budgets.get(name))
        try:
            result = function(provide(copies, machine))
            if copies.was_printed:  # as by ``json.dumps(..., default=str)``
                raise TypeError("a stand-in may have been taken for an unknown type")
            return _encode(canonical(result, _encode))
        finally:
            if copies.undo_changes():
                budgets[name] = None
                raise refusal(machine, f"the query {name} tried to change {type(machine).__name__}")
            budgets.setdefault(name, TimeBudget())

    try:
        return attempt(_Copies.lazily)
    except Exception as error:
        # An operator, or a function that is written in C, may have refused a stand-in, or passed it
        # to a hook for unknown types.
        is_refusal = isinstance(error, TypeError | AttributeError)
        if not (is_refusal or _LargeObject.__name__ in str(error)):
            raise
    return attempt(_Copies.completely)


class _Copies:
    """The copies of the objects that one call has received. ``budget`` limits those of scans."""

    def __init__(self, budget: TimeBudget | None) -> None:
        self._budget = budget
        self.was_printed = False
        self._copies: list[ShallowCopy] = []
        self._provided: dict[int, Any] = {}
        """What the call has received for each object, by its id. That keeps the object alive."""

    def lazily(self, value: Any) -> Any:
        """Return a small object after copying it, or a stand-in for a large one."""
        if type(value) in SIMPLE:
            return value
        if id(value) not in self._provided:
            copy = ShallowCopy(value, SMALL_COST, finds_new_attributes=True)
            self._copies.append(copy)
            self._provided[id(value)] = value if copy.is_complete else _stand_in(value, self)
        return self._provided[id(value)]

    def completely(self, value: Any) -> Any:
        """Return an object of any size after copying it."""
        if self._provided.get(id(value)) is not value:
            self._copies.append(ShallowCopy(value, sys.maxsize, finds_new_attributes=True))
            self._provided[id(value)] = value
        return value

    def for_scan(self, value: Any) -> Any:
        """Return a large object for a loop, after copying as much as the budget allows."""
        if self._budget is None:
            return self.completely(value)
        if self._budget.is_available():
            began = thread_time()
            self._copies.append(ShallowCopy(value, MAX_COST))
            self._budget.spend(2 * (thread_time() - began))  # the comparison takes as long
        return value

    def undo_changes(self) -> bool:
        """Restore all objects, and return whether any had changed."""
        has_changed = False
        while self._copies:  # the oldest copy of an object comes last
            for undo in self._copies.pop().changes():
                undo()
                has_changed = True
        self._provided.clear()  # or a reference cycle would remain
        return has_changed


class _LargeObject:
    """The stand-in for a container, a record or a machine."""

    __slots__ = ("parts",)

    def __init__(self, target: Any, copies: _Copies) -> None:
        self.parts = target, copies

    def __getattribute__(self, name: str) -> Any:
        target, copies = _parts(self)
        if type(target) in CONTAINERS and name != "__class__":
            if name == "get" and isinstance(target, dict):
                return lambda key, default=None: self[key] if key in target else default
            return getattr(_scanned(self) if name in _SCANS else _actual(self), name)
        if isinstance(declared := getattr_static(type(target), name, None), property):
            return declared.__get__(self)
        found = getattr(target, name)
        if type(found) is MethodType and found.__self__ is target:
            return MethodType(found.__func__, self)
        if getattr(found, "__self__", None) is target:  # a method that is written in C
            copies.completely(target)
        return copies.lazily(found)

    def __getitem__(self, key: Any) -> Any:
        target, copies = _parts(self)
        may_insert = type(target) is defaultdict and key not in target
        if may_insert or type(target) not in CONTAINERS:
            return _actual(self)[key]
        return copies.lazily(target[key])

    def __contains__(self, key: Any) -> bool:
        return key in _parts(self)[0]

    def __len__(self) -> int:
        return len(_parts(self)[0])

    def __bool__(self) -> bool:
        return bool(_parts(self)[0])

    def __iter__(self) -> Any:
        return iter(_scanned(self))

    def __reversed__(self) -> Any:
        return reversed(_scanned(self))

    def __eq__(self, other: object) -> Any:
        return _actual(self) == other

    def __repr__(self) -> str:
        _parts(self)[1].was_printed = True
        return repr(_parts(self)[0])

    def __str__(self) -> str:
        _parts(self)[1].was_printed = True
        return str(_parts(self)[0])


@Sequence.register
class _LargeObjectSequence(_LargeObject):
    """``match`` recognises a sequence only by its real type."""

    __slots__ = ()


@Mapping.register
class _LargeObjectMapping(_LargeObject):
    """``match`` recognises a mapping only by its real type."""

    __slots__ = ()


def _stand_in(target: Any, copies: _Copies) -> _LargeObject:
    if isinstance(target, list | tuple | deque):
        return _LargeObjectSequence(target, copies)
    return (_LargeObjectMapping if isinstance(target, dict) else _LargeObject)(target, copies)


def _parts(stand_in: _LargeObject) -> tuple[Any, _Copies]:
    parts: tuple[Any, _Copies] = object.__getattribute__(stand_in, "parts")
    return parts


def _actual(stand_in: _LargeObject) -> Any:
    target, copies = _parts(stand_in)
    return copies.completely(target)


def _scanned(stand_in: _LargeObject) -> Any:
    target, copies = _parts(stand_in)
    return copies.for_scan(target)


def _dump(value: Any) -> msgspec.Raw:
    actual = _parts(value)[0] if isinstance(value, _LargeObject) else value
    return msgspec.Raw(encode_canonical(actual))


_encode = msgspec.msgpack.Encoder(enc_hook=_dump).encode

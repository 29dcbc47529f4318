"""Undoes a failed method in place, because its caller may hold the objects that it has changed.

Before the method gets an object from ``self``, from a table or as an argument, the savepoint notes
the parts of all that this object reaches. It protects only working objects, never stored cells.
"""

from array import array
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from itertools import chain
from operator import is_
from typing import Any

from clusterconsensus.codec.kinds import SIMPLE, Shape, kind_of
from clusterconsensus.machine.cells.sessions.declaration import Declaration
from clusterconsensus.machine.cells.values.record_classes import slots_of

_UNSET = sentinel("_UNSET")
_OBJECT_COST = 100
_MANY_PARTS = 32

_slots_of: Callable[[type], dict[str, Any]] = lru_cache(maxsize=1024)(slots_of)


class Savepoint:
    """The earlier parts of some objects."""

    def __init__(self, declaration: Declaration) -> None:
        self._declared = declaration.classes
        self._atoms = SIMPLE | declaration.immutable_classes
        """The classes whose instances cannot change, nor can their parts."""
        self._machine_class = declaration.cls
        self.saved: dict[int, tuple[Any, list[Any]]] = {}
        """By id, each object with its parts."""
        self.flat: dict[int, list[Any]] = {}
        """By id, the items of each long container among them that holds nothing mutable."""
        self.unknown: set[type] = set()
        """The classes of the objects that may lead to others, such as an iterator or a view."""

    def save(self, roots: Iterable[Any]) -> None:
        """Note all that some objects reach, unless it is noted already."""
        atoms = self._atoms
        pending = list(roots)
        for value in pending:  # the list grows
            cls = type(value)
            if cls in atoms or id(value) in self.saved:
                continue
            shape = kind_of(cls).shape
            if shape is Shape.UNKNOWN and self._declared.isdisjoint(cls.__mro__):
                if cls is not self._machine_class and value is not _UNSET:
                    self.unknown.add(cls)
            elif shape is not Shape.SCALAR or cls is bytearray:
                parts = _parts_of(value)
                self.saved[id(value)] = value, parts
                if shape is Shape.MAPPING:
                    pending += parts[-1:] if cls is not defaultdict else ()  # its ``__dict__``
                    parts = parts[:-1]
                kinds = set(map(type, parts)) - atoms
                if kinds and not (kinds == {tuple} and _are_flat(parts, atoms)):
                    pending += parts
                elif len(parts) >= _MANY_PARTS:
                    self.flat[id(value)] = parts

    @property
    def cost(self) -> int:
        """The work of saving so far, in the unit of ``costs``."""
        return sum(_OBJECT_COST + len(parts) for _, parts in self.saved.values())

    def has_changed(self, identity: int) -> bool:
        """Return whether a saved object has other parts now."""
        value, parts = self.saved[identity]
        now = _parts_of(value)
        if isinstance(value, bytearray | array):
            return now != parts
        return len(now) != len(parts) or not all(map(is_, now, parts, strict=True))

    def undo(self) -> None:
        """Restore the changed objects."""
        _restore_all(self._changed())

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Restore the changed objects only for a block."""
        changed = self._changed()
        present = [(value, _parts_of(value)) for value, _ in changed]
        try:
            _restore_all(changed)
            yield
        finally:
            _restore_all(present)

    def _changed(self) -> list[tuple[Any, list[Any]]]:
        return [self.saved[each] for each in reversed(self.saved) if self.has_changed(each)]


def _restore_all(saved: list[tuple[Any, list[Any]]]) -> None:
    """Give some objects their parts. Sets and dicts come last if they hash other objects."""
    for value, parts in sorted(saved, key=lambda each: _hashes_objects(*each)):
        _restore(value, parts)


def _are_flat(parts: list[Any], atoms: frozenset[type]) -> bool:
    """Return whether the tuples among some parts hold only atoms, as in a heap."""
    tuples = [each for each in parts if type(each) is tuple]
    return atoms.issuperset(map(type, chain.from_iterable(tuples)))


def _parts_of(value: Any) -> list[Any]:
    """List the parts of a container or record. A record's ``__dict__`` is a part of its own."""
    if isinstance(value, bytearray | array):
        return [bytes(value)]
    kind = kind_of(type(value))
    if kind.base is None:
        slots = [_slot_value(slot, value) for slot in _slots_of(type(value)).values()]
        return [*slots, _dict_of(value)]
    if kind.shape is Shape.MAPPING:
        other = value.default_factory if type(value) is defaultdict else _dict_of(value)
        return [*value, *value.values(), other]
    return list(value)


def _dict_of(value: Any) -> Any:
    return getattr(value, "__dict__", None)


def _slot_value(slot: Any, value: Any) -> Any:
    try:
        return slot.__get__(value)
    except AttributeError:
        return _UNSET


def _hashes_objects(value: Any, parts: list[Any]) -> bool:
    keys = parts[: len(parts) // 2] if isinstance(value, dict) else parts
    return isinstance(value, dict | set) and not SIMPLE.issuperset(map(type, keys))


def _restore(value: Any, parts: list[Any]) -> None:
    if isinstance(value, dict):
        *items, factory = parts
        keys = items[: len(items) // 2]
        # A loop over the dict may be running, which goes on if only values are restored.
        if len(keys) != len(value) or not all(map(is_, value, keys, strict=True)):
            value.clear()
        for key, part in zip(keys, items[len(keys) :], strict=True):
            value[key] = part
        if type(value) is defaultdict:
            value.default_factory = factory
    elif isinstance(value, list):
        value[:] = parts
    elif isinstance(value, bytearray):
        value[:] = parts[0]
    elif isinstance(value, array):
        value[:] = array(value.typecode, parts[0])
    elif isinstance(value, set | deque):
        value.clear()
        (value.update if isinstance(value, set) else value.extend)(parts)
    else:
        *slot_values, attributes = parts
        for slot, part in zip(_slots_of(type(value)).values(), slot_values, strict=True):
            if part is not _UNSET:
                slot.__set__(value, part)
            elif _slot_value(slot, value) is not _UNSET:
                slot.__delete__(value)
        if attributes is not None:  # pydantic may have replaced it
            object.__setattr__(value, "__dict__", attributes)

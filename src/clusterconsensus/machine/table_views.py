"""The methods of a dict, for the *view* that a method gets in place of a ``Table``.

A view is no subclass of ``dict``, so code that would bypass its methods fails with ``TypeError``.
"""

import operator
from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, ItemsView, Iterator, KeysView, MutableMapping, ValuesView
from typing import Any, NoReturn, Self

from clusterconsensus.machine.indexes.rows import PLAIN_FORMS

_MISSING = sentinel("_MISSING")

VIEWED = frozenset((dict, defaultdict, Counter))
"""The values that a view can replace. An ``OrderedDict`` has further methods."""

VIEW_IN_VALUE = "a Table or a lookup cannot be part of another value: store dict(table)"

Order = Callable[[Any], Iterator[Any]]
"""``iter`` or ``reversed``."""


class TableView(MutableMapping[Any, Any]):
    """A mapping that behaves like a dict. A subclass finds, sets and deletes the items."""

    __slots__ = ("_name",)

    _name: str

    @abstractmethod
    def scan(self, part: Any, order: Order) -> Iterator[Any]:
        """Iterate over ``dict.keys``, ``dict.values`` or ``dict.items``."""

    @abstractmethod
    def copy(self) -> dict[Any, Any]:
        """Return the content as a dict of the table's own type."""

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of a key, or else the default."""
        return self[key] if self.__contains__(key) else default  # twice as fast as ``in``

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of a key, after adding the default if the key is missing."""
        if self.__contains__(key):
            return self[key]
        self[key] = default
        return default

    def pop(self, key: Any, default: Any = _MISSING) -> Any:
        """Remove a key, and return its value, or else the default."""
        if key in self:
            value = self[key]
            del self[key]
            return value
        if default is _MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return the last item, as a dict does."""
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("popitem(): dictionary is empty")

    def __iter__(self) -> Iterator[Any]:
        return self.scan(dict.keys, iter)

    def __reversed__(self) -> Iterator[Any]:
        return self.scan(dict.keys, reversed)

    def keys(self) -> _Keys:
        """Return the keys."""
        return _Keys(self)

    def values(self) -> _Values:
        """Return the values."""
        return _Values(self)

    def items(self) -> _Items:
        """Return the pairs of a key and a value."""
        return _Items(self)

    def __copy__(self) -> dict[Any, Any]:
        return self.copy()

    def __or__(self, other: Any) -> Any:
        return self.copy() | plain(other)

    def __ror__(self, other: Any) -> Any:
        return other | self.copy()

    def __ior__(self, other: Any) -> Self:
        self.update(other)
        return self

    def __eq__(self, other: object) -> Any:
        return self.copy() == plain(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return repr(self.copy())

    def __format__(self, spec: str) -> str:
        return format(self.copy(), spec)

    def _refuse(self) -> NoReturn:
        raise TypeError(
            f"within a call or query, a Table is not a dict: pass dict(self.{self._name})"
        )

    # ``json.dumps(…, default=str)`` and ``dataclasses.asdict`` would take it for a single value.
    __str__ = __reduce__ = _refuse


def _on_copy(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, *args, **named: function(self.copy(), *map(plain, args), **named)


def _reflected(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, other: function(other, self.copy())


def _in_place(function: Callable[..., Any]) -> Callable[..., Any]:
    def change(self: TableView, other: Any) -> TableView:
        result = function(self.copy(), plain(other))
        for key in [key for key in self if key not in result]:
            del self[key]
        TableView.update(self, result)
        return self

    return change


class CounterView(TableView):
    """The view of a ``Counter``. Its operators use all items, as those of a ``Counter`` do.

    It must precede the view that it extends among the bases of a class.
    """

    __slots__ = ()

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(key) if self.__contains__(key) else 0

    def __delitem__(self, key: Any) -> None:
        if self.__contains__(key):
            super().__delitem__(key)

    def copy(self) -> Counter[Any]:
        """Return the content as a ``Counter``."""
        return Counter(dict(self.items()))

    def update(self, counts: Any = None, /, **named: Any) -> None:
        """Add to the counts, as ``Counter.update`` does."""
        self._combine(operator.add, Counter(counts, **named))

    def subtract(self, counts: Any = None, /, **named: Any) -> None:
        """Subtract from the counts, as ``Counter.subtract`` does."""
        self._combine(operator.sub, Counter(counts, **named))

    def _combine(self, function: Callable[[Any, Any], Any], counts: Counter[Any]) -> None:
        for key, count in counts.items():
            self[key] = function(self[key], count)

    total = _on_copy(Counter.total)
    most_common = _on_copy(Counter.most_common)
    elements = _on_copy(Counter.elements)
    __pos__ = _on_copy(operator.pos)
    __neg__ = _on_copy(operator.neg)
    __lt__, __le__, __gt__, __ge__ = map(
        _on_copy, (operator.lt, operator.le, operator.gt, operator.ge)
    )
    __add__, __sub__, __and__, __xor__ = map(
        _on_copy, (operator.add, operator.sub, operator.and_, operator.xor)
    )
    __radd__, __rsub__, __rand__, __rxor__ = map(
        _reflected, (operator.add, operator.sub, operator.and_, operator.xor)
    )
    __iadd__, __isub__, __iand__, __ixor__, __ior__ = map(
        _in_place, (operator.iadd, operator.isub, operator.iand, operator.ixor, operator.ior)
    )


class _Part:
    """The keys, values or items of a table."""

    part: Any

    def __init__(self, table: TableView) -> None:
        super().__init__(table)  # type: ignore[call-arg]
        self.table = table

    def __iter__(self) -> Iterator[Any]:
        return self.table.scan(type(self).part, iter)

    def __reversed__(self) -> Iterator[Any]:
        return self.table.scan(type(self).part, reversed)

    def __repr__(self) -> str:
        return repr(plain(self))


class _Keys(_Part, KeysView[Any]):
    part = dict.keys


class _Values(_Part, ValuesView[Any]):
    part = dict.values


class _Items(_Part, ItemsView[Any, Any]):
    part = dict.items

    def __contains__(self, item: Any) -> bool:
        return item[0] in self.table and super().__contains__(item)  # no factory must run


PARTS = frozenset((_Keys, _Values, _Items))


def is_view(cls: type) -> bool:
    """Return whether a class is that of a table or a lookup, or of their keys, values or items."""
    return TableView in cls.__mro__ or cls in PARTS or cls in PLAIN_FORMS


def plain(value: Any) -> Any:
    """Return a value. In place of a table, or of its keys, values or items, return a dict's."""
    kind: Any = type(value)
    if TableView in kind.__mro__:
        return value.copy()
    return kind.part(value.table.copy()) if kind in PARTS else value


def plain_view(view: Any) -> Any:
    """Return what a dict would give in place of a value for whose class ``is_view`` is true."""
    return PLAIN_FORMS.get(type(view), plain)(view)

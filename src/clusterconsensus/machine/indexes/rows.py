"""The result of a lookup in an index."""

from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, Sized, ValuesView
from operator import is_
from typing import Any

from clusterconsensus.codec.kinds import LEAVES, Shape, kind_of
from clusterconsensus.machine.indexes.blocks import Span


class Rows[K, V](Mapping[K, V]):
    """A read-only mapping with some items of a table, in the order of an index.

    The lookup has fixed the keys and their order, so a loop over them may change the table. It gets
    each row as it is by then, and skips those that were deleted. Use ``dict(rows)`` to keep them.
    """

    __slots__ = ("_cursor", "_keys", "_members", "_stamp", "_table", "_token", "_written")

    def __init__(
        self,
        table: Mapping[K, V],
        keys: list[K] | Span,
        cursor: Callable[[], str] | None,
        written: Sized | None,
        token: object,
    ) -> None:
        """``written`` grows with each write to the table, if those are noticed."""
        self._table = table
        self._keys = keys
        self._members: set[K] | None = None
        self._written = written
        self._stamp = None if written is None else (len(written), len(table))
        """While this stays the same, no row was deleted."""
        self._token = token
        self._cursor = cursor

    @property
    def next(self) -> str | None:
        """The ``cursor`` of the next page, or None unless ``limit`` has left rows out."""
        return None if self._cursor is None else self._cursor()

    def __iter__(self) -> Iterator[K]:
        return filter(self._table.__contains__, self._keys)

    def __len__(self) -> int:
        if self._written is not None and self._stamp == (len(self._written), len(self._table)):
            return len(self._keys)
        return sum(map(self._table.__contains__, self._keys))

    def __bool__(self) -> bool:
        return any(map(self._table.__contains__, self._keys))

    def __contains__(self, key: object) -> bool:
        if self._members is None:
            self._members = set(self._keys)
        return key in self._members and key in self._table

    def __getitem__(self, key: K) -> V:
        if key not in self:
            raise KeyError(key)
        return self._table[key]

    def first(self) -> V | None:
        """Return the first row, or None if there is none."""
        return next(map(self._table.__getitem__, self), None)

    def keys(self) -> KeysView[K]:
        """Return the table keys."""
        return _Keys(self)

    def values(self) -> ValuesView[V]:
        """Return the rows."""
        return _Values(self)

    def items(self) -> ItemsView[K, V]:
        """Return the pairs of a table key and a row."""
        return _Items(self)

    def __repr__(self) -> str:
        return repr(dict(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (list(self.items()),)


class _Keys[K](KeysView[K]):
    _mapping: Rows[K, Any]

    def __iter__(self) -> Iterator[K]:
        return iter(self._mapping)


class _Values[V](ValuesView[V]):
    _mapping: Rows[Any, V]

    def __iter__(self) -> Iterator[V]:
        return map(self._mapping._table.__getitem__, self._mapping)


class _Items[K, V](ItemsView[K, V]):
    _mapping: Rows[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        table = self._mapping._table
        return ((key, table[key]) for key in self._mapping)


PLAIN_FORMS: dict[type, Callable[[Any], Any]] = {
    Rows: lambda rows: dict(rows.items()),
    _Keys: lambda keys: dict.fromkeys(keys).keys(),
    _Values: lambda values: dict(values._mapping.items()).values(),
    _Items: lambda items: dict(items).items(),
}
"""By type, a function that returns what a dict would give in place of a lookup or a view of it."""


def plain_result(value: Any) -> Any:
    """Return a value with a dict for each lookup in it. The value itself is not modified."""
    return _plain(value, {})


def _plain(value: Any, done: dict[int, Any]) -> Any:
    if type(value) in PLAIN_FORMS:
        return PLAIN_FORMS[type(value)](value)
    kind = kind_of(type(value))
    if kind.shape in (Shape.SCALAR, Shape.UNKNOWN) or not kind.is_declarable:
        return value
    if id(value) not in done:
        done[id(value)] = value  # it may contain itself
        parts = kind.parts(value)
        if not LEAVES.issuperset(map(type, parts)):
            plain_parts = [_plain(part, done) for part in parts]
            if not all(map(is_, plain_parts, parts, strict=True)):
                done[id(value)] = kind.rebuild(value, plain_parts)
    return done[id(value)]

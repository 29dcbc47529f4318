"""The public declaration of an index."""

from collections.abc import Callable, Mapping
from typing import Self, overload

from clusterconsensus.machine.atomic.scopes import declared_members
from clusterconsensus.machine.indexes.definition import Definition
from clusterconsensus.machine.indexes.lookup import Lookup


class Index[K, V, I](Definition):
    """An order of the rows of a ``Table``, in which a method or a query can find them.

    ::

        class House(Machine):
            lots: Table[int, Lot] = {}
            by_code = Index(lots, lambda lot: lot.code, unique=True)
            ending = Index(lots, lambda lot: lot.ends if lot.is_open else None)

            def due(self, now: float) -> list[int]:
                return list(self.ending(at_most=now, limit=100))

    Call it with a key or its first parts, and with any of ``at_least``, ``above``, ``at_most``,
    ``below``, ``starts_with``, ``where``, ``reverse``, ``limit`` and ``cursor``. The result is a
    read-only mapping from table keys to rows, with ``first()`` and the cursor ``next``. A lookup
    raises ``TypeError`` for a key or bound that cannot be compared with the keys. For the cursor
    of another lookup, it raises a ``Refusal`` that is also a ``ValueError``.

    Arguments:
        table: A ``Table`` of the class.
        key: Returns the key of a row, or None to leave the row out. It must depend only on the row.
            Without it, the index has the table's own keys. Those also decide ties.
        unique: Whether a call fails with ``Refusal`` if it ends with a new duplicate of a key.
        since_version: Before this version of the class, the index makes no call fail. An index that
            is added to a deployed class needs it.
        until_version: From this version on, the index makes no call fail. Once that version is in
            force, the index can be deleted.
    """

    @overload
    def __init__(
        self: Index[K, V, K],
        table: Mapping[K, V],
        *,
        since_version: int = 1,
        until_version: int | None = None,
    ) -> None: ...
    @overload
    def __init__(
        self,
        table: Mapping[K, V],
        key: Callable[[V], I | None],
        *,
        unique: bool = False,
        since_version: int = 1,
        until_version: int | None = None,
    ) -> None: ...
    def __init__(
        self,
        table: Mapping[K, V],
        key: Callable[[V], I | None] | None = None,
        *,
        unique: bool = False,
        since_version: int = 1,
        until_version: int | None = None,
    ) -> None:
        if key is not None and not callable(key):
            raise TypeError(f"the key of an Index must be a function of the row, not {key!r:.80}")
        if type(since_version) is not int or since_version < 1:
            raise TypeError(f"since_version must be a positive integer, not {since_version!r:.80}")
        is_later = type(until_version) is int and until_version > since_version
        if until_version is not None and not is_later:
            raise TypeError(
                f"until_version must be an integer above {since_version}, not {until_version!r:.80}"
            )
        self._initial = table
        self.key = key
        self.unique = bool(unique) and key is not None  # the table's own keys are unique anyway
        self.since_version = since_version
        self.until_version = until_version

    def __set_name__(self, owner: type, name: str) -> None:
        members = (each for base in owner.__mro__ for each in declared_members(base).items())
        tables = {each for each, value in members if value is self._initial}
        if len(tables) != 1:
            raise TypeError(
                f"{owner.__name__}.{name} must get a Table of its class that has its own initial "
                "value, as in Index(lots, ...) or Index(Base.lots, ...)"
            )
        self.name = getattr(self, "name", name)
        self.table = tables.pop()

    @overload
    def __get__(self, machine: None, kind: type) -> Self: ...
    @overload
    def __get__(self, machine: object, kind: type) -> Lookup[K, V, I]: ...
    def __get__(self, machine: object, kind: type) -> Self | Lookup[K, V, I]:
        return self if machine is None else Lookup(machine, self)

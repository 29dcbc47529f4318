"""Finds rows in an index of one machine."""

from collections.abc import Callable, Mapping, Sized
from functools import partial
from itertools import islice
from threading import get_ident
from typing import Any, TypedDict, Unpack, overload

from clusterconsensus.machine.atomic.calls import running_call
from clusterconsensus.machine.atomic.direct_calls import level_in_force
from clusterconsensus.machine.cells import switch
from clusterconsensus.machine.cells.scope import session_of
from clusterconsensus.machine.cells.sessions.direct import index_between_calls
from clusterconsensus.machine.indexes.blocks import Blocks, Span
from clusterconsensus.machine.indexes.catalog import FEW_ROWS, Catalog, TableIndexes, catalog_of
from clusterconsensus.machine.indexes.cursors import Cursors
from clusterconsensus.machine.indexes.definition import Definition
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.indexes.ordering import (
    ABOVE_ALL,
    LOWEST,
    NAN,
    encode,
    encode_all,
    encode_beginning,
)
from clusterconsensus.machine.indexes.rows import Rows
from clusterconsensus.machine.protection.interception import owner_by_machine_id

FEW_KEYS = 32
"""A lookup without a limit copies up to this many keys. A longer one keeps a ``Span``, which makes
the next change of the index copy the list of its blocks."""


class Options[V, B](TypedDict, total=False):
    """The keywords of a lookup, whose bounds have the type ``B``."""

    at_least: B | None
    above: B | None
    at_most: B | None
    below: B | None
    starts_with: B | None
    where: Callable[[V], object] | None
    reverse: bool
    limit: int | None
    cursor: str | None


class Lookup[K, V, I]:
    """An index of one machine."""

    __slots__ = ("_definition", "_machine")

    def __init__(self, machine: object, definition: Definition) -> None:
        self._machine = machine
        self._definition = definition

    @overload
    def __call__(self, /, **options: Unpack[Options[V, I]]) -> Rows[K, V]: ...
    @overload
    def __call__(self, key: I, /, **options: Unpack[Options[V, None]]) -> Rows[K, V]: ...
    @overload
    def __call__[A, *Rest](
        self: Lookup[K, V, tuple[A, *Rest]], /, **options: Unpack[Options[V, A]]
    ) -> Rows[K, V]: ...
    @overload
    def __call__[A, B, *Rest](
        self: Lookup[K, V, tuple[A, B, *Rest]], first: A, /, **options: Unpack[Options[V, B]]
    ) -> Rows[K, V]: ...
    @overload
    def __call__[A, B](
        self: Lookup[K, V, tuple[A, B]], first: A, second: B, /, **options: Unpack[Options[V, None]]
    ) -> Rows[K, V]: ...
    @overload
    def __call__[A, B, C, *Rest](
        self: Lookup[K, V, tuple[A, B, C, *Rest]],
        first: A,
        second: B,
        /,
        **options: Unpack[Options[V, C]],
    ) -> Rows[K, V]: ...
    @overload
    def __call__[A, B, C, *Rest](
        self: Lookup[K, V, tuple[A, B, C, *Rest]],
        first: A,
        second: B,
        third: C,
        /,
        *further: object,
        **options: Unpack[Options[V, Any]],
    ) -> Rows[K, V]: ...
    def __call__(
        self,
        /,
        *equal: object,
        at_least: object = None,
        above: object = None,
        at_most: object = None,
        below: object = None,
        starts_with: object = None,
        where: Callable[[V], object] | None = None,
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> Rows[K, V]:
        """Return the rows with a key, or with keys in a range; see ``Index``."""
        name = self._definition.name
        if limit is not None and (type(limit) is not int or limit < 0):
            raise ValueError(f"limit must be an integer of 0 or more, or None, not {limit!r:.80}")
        table, entries, written, token = self._current()
        try:
            keys = _Range(entries, equal)
            if at_least is not None:
                keys.start_at(keys.position_of(at_least))
            if above is not None:
                keys.start_at(keys.position_of(above) + ABOVE_ALL)
            if at_most is not None:
                keys.end_at(keys.position_of(at_most) + ABOVE_ALL)
            if below is not None:
                keys.end_at(keys.position_of(below))
            if starts_with is not None:
                keys.begin_with(starts_with)
        except TypeError as error:
            raise TypeError(f"invalid lookup in the index {name}: {error}") from None
        if cursor is not None and reverse:
            keys.end_at(self._cursors(equal, keys).position_of(cursor))
        elif cursor is not None:
            keys.start_at(self._cursors(equal, keys).position_of(cursor) + ABOVE_ALL)
        found, border = _page(entries.blocks, keys, table, where, limit, reverse=bool(reverse))
        following = partial(self._cursors(equal, keys).between, *border) if border else None
        return Rows(table, found, following, written if type(found) is Span else None, token)

    def _cursors(self, equal: tuple[object, ...], keys: _Range) -> Cursors:
        session = session_of(self._machine)
        level = session.level if session else level_in_force(self._machine)
        return Cursors(self._definition.name, equal, keys.beginning, level)

    def _current(self) -> tuple[Mapping[K, V], Entries, Sized | None, object]:
        """Return the table, the index's entries, and the last two arguments of ``Rows``."""
        machine = self._machine
        if session := session_of(machine):
            return *session.index(self._definition), None
        catalog = catalog_of(machine)
        if switch.IS_ON and not (
            catalog.is_guarded or catalog.is_untracked or running_call(machine)
        ):
            return *index_between_calls(machine, self._definition), None, None
        table, indexes = self._in_catalog(catalog)
        is_counted = indexes.size > FEW_ROWS and not indexes.is_stale
        entries = indexes.by_name[self._definition.name]
        return table, entries, indexes.written if is_counted else None, catalog.token()

    def _in_catalog(self, catalog: Catalog) -> tuple[Mapping[K, V], TableIndexes]:
        """Return the table as this thread may have it, and the present content of its indexes."""
        machine = self._machine
        name = self._definition.table
        call = running_call(machine)
        if call is not None and call.thread == get_ident() and call.indexes is not None:
            table = getattr(machine, name)
            return table, call.indexes.for_lookup(self._definition, table)
        owner = owner_by_machine_id.get(id(machine))
        if call is not None or not (owner is None or owner.excludes_calls()):
            raise RuntimeError(
                f"the index {self._definition.name} was used in another thread than the one that "
                "changes it: look the rows up in a query, and run that with participant.read"
            )
        table = getattr(machine, name)
        return table, catalog.current(name, table)


class _Range:
    """The first position and the exclusive end of the entries that a lookup selects."""

    __slots__ = ("_forms", "_prefix", "_size", "beginning", "end", "first")

    def __init__(self, entries: Entries, equal: tuple[object, ...]) -> None:
        self._forms = entries.forms
        parts = self._forms.key_parts(equal, 0, is_bound=False) if equal else ()
        self._size = len(parts)
        self._prefix = encode_all(parts)
        self.beginning = b""
        self.first = self._prefix
        self.end = self._prefix + ABOVE_ALL

    def start_at(self, position: bytes) -> None:
        self.first = max(self.first, position)

    def end_at(self, position: bytes) -> None:
        self.end = min(self.end, position)

    def position_of(self, bound: object) -> bytes:
        """Return the position of a bound, and leave out the keys that have None or NaN there."""
        parts = self._forms.key_parts((bound,), self._size, is_bound=True)
        data = encode_all(parts)
        if not LOWEST <= data < NAN or (len(parts) > 1 and NAN in map(encode, parts)):
            raise TypeError(f"{bound!r:.80} cannot be a bound")
        self.start_at(self._prefix + LOWEST)
        self.end_at(self._prefix + NAN)
        return self._prefix + data

    def begin_with(self, beginning: object) -> None:
        """Leave out the keys whose next part does not begin with some text or bytes."""
        if not isinstance(beginning, str | bytes):
            raise TypeError(f"starts_with must be text or bytes, not {beginning!r:.80}")
        self.start_at(self.position_of(beginning))
        self.beginning = self._prefix + encode_beginning(beginning)
        common = self.beginning.rstrip(ABOVE_ALL)
        self.end_at(common[:-1] + bytes([common[-1] + 1]))


def _page[K, V](
    blocks: Blocks,
    keys: _Range,
    table: Mapping[K, V],
    where: Callable[[V], object] | None,
    limit: int | None,
    *,
    reverse: bool,
) -> tuple[list[K] | Span, list[bytes]]:
    """Return the keys that a lookup finds, and if more follow, the last entry and the next."""
    if limit == 0:
        return [], []
    if where is None:
        entries, found = blocks.take(keys.first, keys.end, (limit or FEW_KEYS) + 1, reverse=reverse)
        if limit is None and len(found) > FEW_KEYS:
            return blocks.span(keys.first, keys.end, reverse=reverse), []
    else:
        span = blocks.span(keys.first, keys.end, reverse=reverse)  # ``where`` may change rows
        pairs = zip(span.entries(), span, strict=True)
        matches = (pair for pair in pairs if pair[1] in table and where(table[pair[1]]))
        chosen = list(islice(matches, limit and limit + 1))
        entries, found = [entry for entry, _ in chosen], [key for _, key in chosen]
    if limit is None or len(found) <= limit:
        return found, []
    return found[:limit], entries[-2:]

"""Runs queries on the cache, and checks that they have not changed it."""

from collections.abc import Callable, Mapping, Sequence, Sized
from itertools import islice
from typing import Any

from clusterconsensus.codec.kinds import MUTABLE_CONTAINERS
from clusterconsensus.machine.cells.scope import CellScope
from clusterconsensus.machine.cells.sessions.cache import Cache
from clusterconsensus.machine.cells.sessions.reads import Read, changed_outside_call
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.results import detach
from clusterconsensus.machine.cells.sessions.views import StoredRows, kept_too_long
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES, Changes
from clusterconsensus.util.clock import steady_seconds

SMALL_BYTES = 256
"""A query that uses up to this many bytes of cells is always checked."""
SMALL_ROWS = 16
"""A query notes only this many rows of a table, unless it is checked thoroughly."""
SAMPLE_ROWS = 1000
"""The first run of a query is checked thoroughly, which covers up to this many rows of a table."""
PAUSE_FACTOR = 100
"""A larger query is checked again after this many times the duration of its last check."""
ROWS_IN_TURN = 8
"""Such a check covers the noted values, this many others, and a hundredth of the scanned rows.
All cached values take turns as those others, so any change is found in the end."""
_MAX_FUNCTIONS = 4096


class _CachedRows:
    """The rows of a table, as one query gets them. They are noted while a check may follow."""

    __slots__ = ("_cached", "_name", "_query", "_used", "keys", "load")

    def __init__(self, query: _Query, name: str) -> None:
        self._query = query
        self._name = name
        self._cached = query.cache.section(name)
        self._used = query.used.setdefault(name, {})
        self.keys: Mapping[Any, Any] = self._cached.section.cells
        self.load: Callable[[Any], Any] = self._load_and_note

    def _load_and_note(self, key: Any) -> Any:
        row = self._used[key] = self._cached[key]
        if len(self._used) > SMALL_ROWS:
            self._stop_noting()
        return row

    def begin_scan(self) -> None:
        self._query.replica.check_keys(self._name)
        self._query.scanned_count = max(self._query.scanned_count, len(self.keys))
        if len(self.keys) > SMALL_ROWS:
            self._stop_noting()

    def _stop_noting(self) -> None:
        if not self._query.is_thorough:
            self._query.is_noted = False
            self.load = self._cached.__getitem__

    def close(self) -> None:
        """Let all further uses raise."""
        self.keys = _Closed(self._name)
        self.load = self.keys.__getitem__


class _Closed(Mapping[Any, Any]):
    def __init__(self, name: str) -> None:
        self._name = name

    def _refuse(self, *_: object) -> Any:
        raise kept_too_long(self._name)

    __getitem__ = __iter__ = __reversed__ = __len__ = _refuse


class _Query(Read):
    """One run of a query, on a new instance of the class."""

    def __init__(
        self, replica: Replica, cache: Cache, *, is_thorough: bool, is_repeated: bool
    ) -> None:
        super().__init__(replica)
        self.cache = cache
        self.is_repeated = is_repeated
        self.is_thorough = is_thorough or is_repeated
        """Whether it notes all that it uses, and is checked whatever its size."""
        self.scanned_count = 0
        """The number of rows in the largest table that it has scanned."""
        self.used: dict[str, dict[Any, Any]] = {}
        self.is_noted = True
        """Whether ``used`` has all that it has used."""
        self.sizes: list[tuple[Sized, int]] = []
        """The containers among the used attributes, with their lengths."""
        self._tables: list[_CachedRows] = []
        self.machine = replica.declaration.new_machine(replica.machine)
        self._scope = replica.declaration.connect(self.machine, self)

    def open(self, name: str) -> Any:
        """Return an attribute."""
        if name not in self._scope:
            if self.machine is None:
                raise kept_too_long(name)
            value = self._scope[name] = self._value(name)
            if type(value) in MUTABLE_CONTAINERS:
                self.sizes.append((value, len(value)))
        return self._scope[name]

    def _stored_value(self, name: str) -> Any:
        used = self.used.setdefault(ATTRIBUTES, {})
        value = used[name] = self.cache.section(ATTRIBUTES)[name]
        return value

    def _stored_rows(self, name: str) -> StoredRows:
        self._tables.append(_CachedRows(self, name))
        return self._tables[-1]

    def call(
        self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run a public method as a part of the query."""
        return function(*args, **named)

    def close(self) -> None:
        """End the session."""
        self._scope.clear()
        self._scope = CellScope()  # without that cycle, the query is freed at once
        self.machine = None
        while self._tables:
            self._tables.pop().close()


class Queries:
    """Runs the queries of one replica, one at a time."""

    def __init__(self, replica: Replica, clock: Callable[[], float] = steady_seconds) -> None:
        self._replica = replica
        self._clock = clock
        self._due: dict[object, float] = {}
        """For each function, the time from which its next large run is checked."""
        self._offenders: set[object] = set()
        """The functions that have changed the cache. They are always checked."""
        self._drop_cache()

    def _drop_cache(self) -> None:
        self._cache = Cache(self._replica)
        self._binding = self._replica.binding

    def follow(self, changes: Changes) -> None:
        """Update the cache after the replica has committed a batch."""
        if self._replica.binding is self._binding:
            self._cache.follow(changes)
        else:
            self._drop_cache()

    def sweep(self) -> None:
        """Drop the cached values that no query has used since the last sweep."""
        if not self._cache.sweep():
            self._drop_cache()

    def run[ResultT](
        self, function: Callable[[Any], Any], finish: Callable[[Any, Any], ResultT]
    ) -> ResultT:
        """Run a query, and return what ``finish`` makes of its result and the machine.

        ``finish`` must copy or encode the result, because its parts belong to the cache.

        Raises:
            InvalidChangeError: the query has changed the state, which had no effect.
        """
        original = getattr(function, "__wrapped__", function)
        key = getattr(original, "__code__", type(original))  # the same for each run of a lambda
        is_thorough = key not in self._due or key in self._offenders
        # An earlier query may have made the change, so a query is blamed only on a new cache.
        for is_repeated in (False, True):
            if not self._cache.begin_query():
                self._drop_cache()
            query = _Query(
                self._replica, self._cache, is_thorough=is_thorough, is_repeated=is_repeated
            )
            try:
                result = finish(function(query.machine), query.machine)
            except BaseException as error:
                detach(error)
                if self._end(query, key):
                    raise
            else:
                if self._end(query, key):
                    return result
        self._offenders.add(key)
        owner = self._replica.declaration.name
        raise changed_outside_call(owner, f"the state of {owner}")

    def _end(self, query: _Query, key: object) -> bool:
        """End a query, and return False if the cache has changed. That is then dropped."""
        query.close()
        cache = query.cache
        is_intact = True
        for value, size in query.sizes:
            is_intact &= len(value) == size
        if is_intact and query.is_noted and cache.size_of(query.used, SMALL_BYTES) <= SMALL_BYTES:
            is_intact = cache.is_intact(query.used)
        elif is_intact and (query.is_thorough or self._clock() >= self._due.get(key, 0)):
            began = self._clock()
            is_whole = key in self._offenders or query.is_repeated
            is_intact = cache.is_intact(query.used if is_whole else _sample(query.used))
            if is_intact and not query.is_thorough:
                count = ROWS_IN_TURN + query.scanned_count // 100
                is_intact = cache.is_intact(cache.next_in_turn(count))
            if len(self._due) >= _MAX_FUNCTIONS:
                self._due.clear()
            self._due[key] = began + PAUSE_FACTOR * (self._clock() - began)
        cache.end_query(query.used)
        if not is_intact:
            self._drop_cache()
        return is_intact


def _sample(used: dict[str, dict[Any, Any]]) -> dict[str, dict[Any, Any]]:
    """Return evenly spread values of each section."""
    return {
        name: dict(islice(values.items(), 0, None, len(values) // SAMPLE_ROWS + 1))
        for name, values in used.items()
    }

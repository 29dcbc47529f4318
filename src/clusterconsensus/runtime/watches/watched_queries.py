"""The queries that are watched at a member, each with the outcome of its latest run."""

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID
from weakref import WeakValueDictionary

from clusterconsensus.calls.watch import digest_of
from clusterconsensus.codec.models import encode_canonical
from clusterconsensus.errors import ConsensusError, QueryError, Refusal
from clusterconsensus.machine.methods.queries import with_arguments
from clusterconsensus.machine.protection.result_copy import borrowing, copy_of_result
from clusterconsensus.runtime.watches.query_context import context_key, query_context
from clusterconsensus.util.dates import Standard

MAX_KEPT_BYTES = 64 * 1024 * 1024
"""The encoded results that a member keeps. Of further ones, it keeps only the digest."""
MAX_RETAINED_BYTES = 64 * 1024 * 1024
"""The questions that a member remembers between two requests of their clients."""

Position = tuple[int, int]
"""The count of repairs and the applied sequence. It rises whenever the local state changes."""
NEVER: Position = (-1, -1)
"""The position of a query that has not run."""
Query = Callable[[Any], object]

_INTERCHANGEABLE = frozenset((str, int, bytes, bool, UUID, Standard.date, timedelta, type(None)))
"""No query can distinguish two equal values of one of these types."""


class Result(NamedTuple):
    """The result of a watched query."""

    digest: str
    value: Any
    size: int
    """The length of its encoding."""


class WatchedQuery(ABC):
    """A query with its arguments, which all identical watches share."""

    def __init__(self, size: int = 0) -> None:
        self.size = size
        """An estimate of its memory in bytes, without the result."""
        self.context = query_context()
        """The context variables that all its watches have, with their ``decimal`` settings."""
        self.position = NEVER
        """The latest run saw the state at this position, or at a later one."""
        self.digest: str | None = None
        """None unless the latest run had a result."""
        self.kept: Result | None = None
        """The result of the latest run. Nobody may change it."""

    @abstractmethod
    def bind(self) -> Query:
        """Return the function to call with the state."""

    @abstractmethod
    def result_of(self, answer: object) -> Result:
        """Convert what the function has returned. The result may refer to the state."""

    def kept_since(self, position: Position) -> Result | None:
        """Return the kept result, unless its run may have preceded a position."""
        return self.kept if self.position >= position else None

    def copy(self, result: Result) -> Result:
        """Return a result that has nothing mutable in common with the given one."""
        return result

    def is_worth_keeping(self) -> bool:
        """Return whether another watch is likely to need the result."""
        return True


class LocalQuery(WatchedQuery):
    """The query of ``Participant.watch``."""

    def __init__(self, query: Query) -> None:
        super().__init__()
        self._query = query
        self.waiting = 0
        """The number of watches that wait for it."""

    def bind(self) -> Query:
        return self._query

    def result_of(self, answer: object) -> Result:
        try:
            encoded = encode_canonical(answer)
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            raise QueryError(
                f"failed to compare the results of a watched query: {error}. Return plain data, "
                "dataclasses, Structs or pydantic models"
            ) from None
        return Result(digest_of(encoded), answer, len(encoded))

    def copy(self, result: Result) -> Result:
        return Result(result.digest, copy_of_result(result.value), result.size)

    def is_worth_keeping(self) -> bool:
        return self.waiting > 1


class WatchedQueries:
    """Finds identical queries, and limits their memory.

    A query exists while a watch or a request refers to it, or while it is *retained*.
    """

    def __init__(self) -> None:
        self.by_key = WeakValueDictionary[Hashable, WatchedQuery]()
        self._kept_bytes = 0
        self._retained: set[WatchedQuery] = set()
        self._retained_bytes = 0
        self._retained_earlier: set[WatchedQuery] = set()

    def local(
        self, function: Callable[..., object], arguments: Sequence[object], named: Mapping[str, Any]
    ) -> LocalQuery:
        """Return the query for a watch in this process."""
        values = map(_argument_key, (*arguments, *named.values()))
        key = (_function_key(function), context_key(), tuple(named), *values)
        found = self.by_key.get(key)
        if not isinstance(found, LocalQuery):
            found = LocalQuery(borrowing(with_arguments(function, arguments, named)))
            self.by_key[key] = found
        return found

    def record(self, query: WatchedQuery, result: Result, position: Position) -> None:
        """Remember the latest run of a query."""
        if query.kept is not None and result.digest != query.digest:
            self._kept_bytes -= query.kept.size
            query.kept = None
        query.position = max(query.position, position)
        query.digest = result.digest
        has_room = self._kept_bytes + result.size <= MAX_KEPT_BYTES
        if query.kept is None and has_room and query.is_worth_keeping():
            query.kept = query.copy(result)
            self._kept_bytes += result.size

    def record_error(self, query: WatchedQuery, position: Position) -> None:
        """Remember that the latest run of a query has raised."""
        if query.kept is not None:
            self._kept_bytes -= query.kept.size
        query.kept = None
        query.position = max(query.position, position)
        query.digest = None

    def retain(self, queries: Iterable[WatchedQuery]) -> None:
        """Keep queries until the second call of ``age``, for their client's next request."""
        for query in queries:
            if query not in self._retained and self._retained_bytes < MAX_RETAINED_BYTES:
                self._retained.add(query)
                self._retained_bytes += query.size

    def age(self) -> bool:
        """Release the queries that were not retained again, and return whether any remain."""
        self._retained_earlier = self._retained
        self._retained = set()
        self._retained_bytes = 0
        self._kept_bytes = sum(each.kept.size for each in self.by_key.values() if each.kept)
        return bool(self._retained_earlier)


def is_error_of_query(error: Exception) -> bool:
    """Return whether the query of a read has raised an error, rather than the member."""
    return isinstance(error, Refusal | QueryError) or not isinstance(error, ConsensusError)


def copy_of_error(error: Exception) -> Exception:
    """Return an equal error for one more watch, or the error itself if its class allows no copy."""
    with suppress(Exception):
        other = copy(error)
        other.args = error.args  # the constructor may have changed them
        other.__context__ = error.__context__
        other.__cause__ = error.__cause__
        other.__suppress_context__ = error.__suppress_context__
        if str(other) == str(error):
            return other.with_traceback(error.__traceback__)
    return error


def _function_key(function: Callable[..., object]) -> Hashable:
    """Return a key that is equal only for callables that do the same.

    A ``lambda`` is a new function each time, so one that captures nothing is known by its code.
    """
    if not inspect.isfunction(function):
        return object()
    if function.__closure__ or function.__defaults__ or function.__kwdefaults__:
        return function
    return function.__code__, id(function.__globals__)


def _argument_key(value: object) -> Hashable:
    """Return a key that is equal only for immutable arguments that no query can distinguish."""
    if type(value) in _INTERCHANGEABLE:
        return type(value), value
    if isinstance(value, Enum):  # it need not be hashable; the query keeps it alive
        return id(value)
    if type(value) in (float, Decimal):  # 0.0 equals -0.0
        return type(value).__name__, repr(value)
    if type(value) is tuple:
        return tuple(map(_argument_key, value))
    return object()

"""Decides which of the public methods that a call uses get a savepoint.

Savepoints are expensive, and few calls need one. So the first attempt of a call has none. If an
inner call raises, and a method may have caught that, the whole call is undone. It is then repeated
with a savepoint for each inner call that has failed. If others fail then, the third and last
attempt gives a savepoint to all. So does the only attempt of a call that could not be repeated.
"""

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any

from clusterconsensus.machine.atomic.journal import Journal
from clusterconsensus.machine.atomic.layouts import Layouts

EVERY_CALL = range(2**62)


class InnerCalls:
    """The inner calls of one attempt, which are numbered from 1."""

    __slots__ = ("count", "failed", "first_error", "protected")

    def __init__(self, protected: Collection[int] = ()) -> None:
        self.protected = protected
        """The calls that get a savepoint."""
        self.failed: set[int] = set()
        """The calls that have raised without one."""
        self.first_error: Exception | None = None
        self.count = 0

    def may_have_caught(self, function: Callable[..., Any], error: BaseException | None) -> bool:
        """Return whether a method that has returned, or raised, may have seen half a call."""
        if not self.failed or isinstance(error, MemoryError):
            return False
        if error is self.first_error:  # a handler may have looked at the state, and raised again
            return bool(_code_of(function).co_exceptiontable)
        return error is None or isinstance(error, Exception)

    def next_attempt(self) -> InnerCalls:
        """Return the inner calls of the attempt that follows a failure."""
        return InnerCalls(EVERY_CALL if self.protected else self.failed)


def saved_arguments(machine: object, values: Iterable[Any], layouts: Layouts) -> Journal | None:
    """Return a journal that restores a call's arguments, or None if that is impossible."""
    journal = Journal(layouts)
    journal.seen[id(machine)] = machine
    try:
        for value in values:
            if callable(value):
                return None
            journal.save(value, "")
    except TypeError:  # such as an iterator in a unit test
        return None
    return journal


@lru_cache(maxsize=4096)
def names_a_method(owner: type, function: Callable[..., Any]) -> bool:
    """Return whether a method seems to call others. A wrong result only costs time."""
    names = set(_names_in(_code_of(function)))
    members = (vars(base).get(name) for base in owner.__mro__ for name in names)
    return "getattr" in names or any(type(each) is FunctionType for each in members)


def _code_of(function: Callable[..., Any]) -> CodeType:
    code: CodeType = getattr(inspect.unwrap(function), "__code__", function.__code__)
    return code


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _names_in(constant)

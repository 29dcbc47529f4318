"""Decides which of the public methods that a call uses get a savepoint.

Savepoints are expensive, and few calls need one. So the first attempt of a call has none. If an
inner call raises, and a method may have caught that, the whole call is undone. It is then repeated
with a savepoint for each inner call that has failed. If others fail then, the third and last
attempt gives a savepoint to all. So does the only attempt of a call that could not be repeated.
"""

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from types import CodeType, FunctionType, TracebackType
from typing import Any

from clusterconsensus.machine.atomic.journal import Journal
from clusterconsensus.machine.atomic.layouts import Layouts
from clusterconsensus.machine.atomic.loops import FirstKeys

EVERY_CALL = range(2**62)
_STEPS_TO_INNER_CALL = 4
"""The length of a traceback from ``Call.run``, through a method and a wrapper, to ``run_inner``."""


class InnerCalls:
    """The inner calls of one attempt, which are numbered from 1."""

    __slots__ = (
        *("count", "failed", "first_error", "first_keys", "first_traceback"),
        *("has_loop", "has_lost_position", "protected"),
    )

    def __init__(self, protected: Collection[int] = ()) -> None:
        self.protected = protected
        """The calls that get a savepoint."""
        self.failed: set[int] = set()
        """The calls that have raised without one."""
        self.first_error: Exception | None = None
        self.first_traceback: TracebackType | None = None
        """That of ``first_error`` when it left the inner call."""
        self.count = 0
        self.has_loop = False
        """Whether a failed inner call has stopped a loop, in this attempt or an earlier one."""
        self.first_keys: FirstKeys | None = None
        self.has_lost_position = False
        """Whether that loop may have skipped items, so that the call must fail."""

    def may_have_caught(self, function: Callable[..., Any], error: BaseException) -> bool:
        """Return whether a method that has raised may have seen half a call, or skipped items."""
        if not (self.failed or self.has_lost_position) or isinstance(error, MemoryError):
            return False
        if error is self.first_error:  # a handler may have looked at the state, and raised again
            traceback = error.__traceback__
            for _ in range(_STEPS_TO_INNER_CALL):
                traceback = traceback and traceback.tb_next
            has_passed_helper = traceback is not self.first_traceback
            return has_passed_helper or bool(function.__code__.co_exceptiontable)
        return isinstance(error, Exception)

    def next_attempt(self, saved: Iterable[Any]) -> InnerCalls:
        """Return the inner calls of the attempt that follows a failure, given what it has saved."""
        following = InnerCalls(EVERY_CALL if self.protected else self.failed)
        if self.has_loop:
            following.has_loop = True
            following.first_keys = FirstKeys(saved)
        return following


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

"""Decides which of the public methods that a call uses get a savepoint.

Savepoints are expensive, and few calls need one. So the first attempt of a call has none. If an
inner call raises, a method may catch that, so the whole call is undone. It is then repeated with a
savepoint for each inner call that has failed. If others fail then, the next attempt gives a
savepoint to all. So does the only attempt of a call that could not be repeated. For further
attempts, see ``loops``.
"""

import inspect
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

from clusterconsensus.machine.atomic.layouts import Layouts
from clusterconsensus.machine.atomic.loops import Failure
from clusterconsensus.machine.atomic.undo_log import UndoLog

EVERY_CALL = range(2**62)


class InnerCalls:
    """The inner calls of one call. Each attempt numbers them from 1."""

    __slots__ = (
        *("count", "earlier_iterators", "failed", "given_count", "has_changed_keys"),
        *("is_repeatable", "protected", "repeated_count", "savepoint_count"),
        *("skipped", "succeeded"),
    )

    def __init__(self, *, is_repeatable: bool = True) -> None:
        self.is_repeatable = is_repeatable
        self.protected: Collection[int] = () if is_repeatable else EVERY_CALL
        """The calls that get a savepoint."""
        self.succeeded: set[int] = set()
        """Those among them that need none, since an earlier attempt was the same up to them."""
        self.skipped: dict[int, Failure] = {}
        """The calls that raise without running."""
        self.repeated_count = 0
        """The number of calls in the attempts that ended for a change of keys."""
        self.earlier_iterators: list[Any] | None = None
        """Those that are no loops of this attempt. The first attempt lists none."""
        self._begin_attempt()

    def _begin_attempt(self) -> None:
        self.count = 0
        self.savepoint_count = 0
        self.failed: set[int] = set()
        """The calls that have raised without a savepoint."""
        self.has_changed_keys = False
        """Whether an undone call has changed keys during a loop, which has lost its position."""
        self.given_count = 0
        """How many of the values that the call has put into tables were saved since."""

    @property
    def needs_repetition(self) -> bool:
        """Whether a method may have seen half a call, or skipped items."""
        return bool(self.failed) or self.has_changed_keys

    def next_attempt(self) -> None:
        """Prepare the attempt that follows an abandoned one."""
        if self.failed:
            self.protected = EVERY_CALL if self.protected else self.failed
            self.succeeded.clear()
        self._begin_attempt()


def saved_arguments(machine: object, values: Iterable[Any], layouts: Layouts) -> UndoLog | None:
    """Return an undo log that restores a call's arguments, or None if that is impossible."""
    undo_log = UndoLog(layouts)
    undo_log.seen[id(machine)] = machine
    try:
        for value in values:
            if callable(value):
                return None
            undo_log.save(value, "")
    except TypeError:  # such as an iterator in a unit test
        return None
    return undo_log


@lru_cache(maxsize=4096)
def names_a_method(owner: type, function: Callable[..., Any]) -> bool:
    """Return whether a method seems to call others. If not, it will not be repeated."""
    names = set(_names_in(_code_of(function)))
    members = (vars(base).get(name) for base in owner.__mro__ for name in names)
    if "getattr" in names or any(type(each) is FunctionType for each in members):
        return True
    scope = getattr(inspect.unwrap(function), "__globals__", {})
    return any(type(scope.get(name)) in (FunctionType, ModuleType, dict) for name in names)


def _code_of(function: Callable[..., Any]) -> CodeType:
    code: CodeType = getattr(inspect.unwrap(function), "__code__", function.__code__)
    return code


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _names_in(constant)

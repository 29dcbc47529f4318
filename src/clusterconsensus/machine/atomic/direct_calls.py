"""Runs the methods of an atomic machine that another method or a unit test calls directly.

Logged calls go through ``runner``.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.atomic import advice
from clusterconsensus.machine.atomic.calls import AtomicCall, running_call
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.atomic.scopes import Scope
from clusterconsensus.machine.indexes.catalog import untracked_changes
from clusterconsensus.state import draws_of

_in_earlier_version: dict[int, int] = {}
"""By the id of a machine that runs a call from before ``atomic_since``, the call's level."""
_direct_calls: dict[int, object] = {}
"""By the id of a machine, a token of its direct call. Only one thread at a time may set a scope."""


def call_within(function: Callable[..., Any], args: Sequence[Any], named: dict[str, Any]) -> Any:
    """Run a public method of an atomic machine while a member applies a change."""
    stored = plan_of(type(args[0])).get_stored(args[0])
    if type(stored) is Scope:
        return stored.call.run_inner(function, args, named)
    return function(*args, **named)


def call_directly(function: Callable[..., Any], args: Sequence[Any], named: dict[str, Any]) -> Any:
    """Run a method of an atomic machine that no member owns, as in a unit test."""
    machine = args[0]
    stored = plan_of(type(machine)).get_stored(machine)
    if type(stored) is Scope:
        return stored.call.run_inner(function, args, named)
    key = id(machine)
    if key in _in_earlier_version:
        return function(*args, **named)
    call = None
    token = object()
    try:
        if _direct_calls.setdefault(key, token) is not token:
            return function(*args, **named)
        call = AtomicCall(machine, function.__name__)
        if context := getattr(machine, "_context", None):
            call.draws = draws_of(context)
        return call.run(machine, function, args, named)
    finally:
        if _direct_calls.get(key) is token:
            del _direct_calls[key]
        if call and (costs := call.undo_log.costs) and sum(costs.values()) > advice.SLOW_COST:
            advice.warn_in_test(machine, call.name, costs, call.inner_calls)


@contextmanager
def earlier_version(machine: object, level: int) -> Iterator[None]:
    """Let the methods of an atomic machine run as before: without views, and without an undo."""
    _in_earlier_version[id(machine)] = level
    try:
        with untracked_changes(machine):
            yield
    finally:
        _in_earlier_version.pop(id(machine), None)


def level_in_force(machine: object) -> int:
    """Return the feature level of an atomic machine's running call; otherwise the highest one."""
    call = running_call(machine)
    return _in_earlier_version.get(id(machine), FEATURE_LEVEL) if call is None else call.level

"""Names the methods that may have made two copies of one program differ."""

from __future__ import annotations

import inspect
from collections.abc import Collection

from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.versions.replay.fingerprint import names_in

MAX_SUSPECTS = 8

CAUSES = (
    "The usual causes are the order of a set (iterate over sorted(items) instead), random numbers "
    "and ids, also from a default_factory (use context.random and context.uuid()), a clock (use "
    "context.time), hash(), the local time zone, and global variables, files or settings. "
    "Otherwise the members' packages differ, snapshots lack something, or the state was changed "
    "outside apply, as by a query or a read"
)


def blame(applier: Applier, equal_seq: int, attributes: Collection[str]) -> str:
    """Return the ``suspects`` and the usual causes."""
    found = suspects(applier, equal_seq, attributes)
    return (
        f"{found} is probably not deterministic, or uses data from a method that is not. {CAUSES}"
    )


def suspects(applier: Applier, equal_seq: int, attributes: Collection[str]) -> str:
    """Name the methods that may have made two copies differ, as text, newest call first.

    Arguments:
        equal_seq: The copies were equal up to this sequence; 0 if unknown.
        attributes: The attributes that are known to differ.
    """
    kind, last = type(applier.state), applier.last_calls
    # ``last`` has the sequence of each method's latest call, or 0. Each filter below applies only
    # if it leaves a suspect.
    called = [name for name in sorted(last, key=last.__getitem__, reverse=True) if last[name]]
    called = [name for name in called if last[name] > equal_seq] or called
    called = [name for name in called if _names_used(kind, name) & {*attributes}] or called
    if not last:
        called = ["apply"]  # a custom state
    found = " or ".join(f"{kind.__name__}.{name}" for name in called[:MAX_SUSPECTS])
    if not found or len(called) > MAX_SUSPECTS:
        found += f"{' or another' if found else 'A'} method of {kind.__name__}"
    return found


def _names_used(kind: type, method: str) -> set[str]:
    """Return the names in the code of a method, and in that of the other methods that it uses."""
    names = [method]
    for name in names:  # the list grows
        function = getattr(kind, name, None)
        if inspect.isfunction(function) and inspect.isfunction(inner := inspect.unwrap(function)):
            names += set(names_in(inner.__code__)).difference(names)
    return set(names)

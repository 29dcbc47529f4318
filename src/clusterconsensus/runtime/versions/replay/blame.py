"""Names the methods that may have made two copies differ."""

import inspect
import re
from collections.abc import Collection

from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.versions.replay.walk import names_in
from clusterconsensus.state import DiskState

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
    if isinstance(applier.state, DiskState):
        found = f"A member's state files may be corrupt or edited. If not, {found}"
    return (
        f"{found} is probably not deterministic, or uses data from a method that is not. {CAUSES}"
    )


def suspects(applier: Applier, equal_seq: int, attributes: Collection[str]) -> str:
    """Return a text for the log that names the methods that may have made two copies differ.

    First come the methods that were given a key in the path, and then the most recently called.

    Arguments:
        equal_seq: The copies were equal up to this sequence; 0 if unknown.
        attributes: The attributes that are known to differ, or paths within them.
    """
    state_class = type(applier.state)
    last_calls = applier.last_calls
    # ``last_calls`` has the sequence of each method's latest call, or 0 if it was never called.
    called = [
        name
        for name in sorted(last_calls, key=last_calls.__getitem__, reverse=True)
        if last_calls[name]
    ]
    # Keep the methods that were called since the copies were equal, and of those the ones whose
    # code names a differing attribute. A filter that would leave no suspect is skipped.
    called = [name for name in called if last_calls[name] > equal_seq] or called
    roots = {re.split(r"\W", path)[0] for path in attributes}
    called = [name for name in called if _names_used(state_class, name) & roots] or called
    if applier.guard is not None:
        given_key = applier.guard.recent_calls.methods_naming(" ".join(attributes))
        called = list(dict.fromkeys(given_key + called))
    if not last_calls:
        called = ["apply"]  # a state that is no ``Machine`` gets all changes through this method
    text = " or ".join(f"{state_class.__name__}.{name}" for name in called[:MAX_SUSPECTS])
    # If the list is empty or was cut short, say that it may be any method.
    if not text or len(called) > MAX_SUSPECTS:
        text += f"{' or another' if text else 'A'} method of {state_class.__name__}"
    return text


def _names_used(kind: type, method: str) -> set[str]:
    """Return the names in the code of a method, and in that of the other methods that it uses."""
    names = [method]
    for name in names:  # the list grows
        function = getattr(kind, name, None)
        if inspect.isfunction(function) and inspect.isfunction(inner := inspect.unwrap(function)):
            names += set(names_in(inner.__code__)).difference(names)
    return set(names)

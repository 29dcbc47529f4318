"""The methods of a ``Machine`` for which a client needs more than the permission ``submit``.

A timer's method is not among them: its body runs only while the master would call it anyway.
"""

from collections.abc import Iterable

from clusterconsensus.calls import Permission
from clusterconsensus.errors import DeniedError
from clusterconsensus.machine.methods.method import QUERY_MARK
from clusterconsensus.machine.methods.outboxes import is_outbox_method
from clusterconsensus.runtime.kinds import StateKind

_REASONS = {
    Permission.READ: "it is a query",
    Permission.ADMIN: "it records the result of an outbox. Call a public method that calls it",
}


def denied_methods(kind: StateKind, held: frozenset[Permission]) -> dict[str, Permission]:
    """Return the methods that a caller may not submit, each with the permission that it lacks."""
    denied = {}
    for name, function in kind.public_functions().items():
        if is_outbox_method(function) and Permission.ADMIN not in held:
            denied[name] = Permission.ADMIN
        elif hasattr(function, QUERY_MARK) and Permission.READ not in held:
            denied[name] = Permission.READ
    return denied


def demand_allowed(changes: Iterable[object], denied: dict[str, Permission]) -> None:
    """Raise ``DeniedError`` if a change calls one of the ``denied_methods``."""
    for change in changes:
        # A call is unpacked into its name and arguments, which works for any iterable.
        name = next(iter(change), None) if isinstance(change, Iterable) else None
        if isinstance(name, str) and name in denied:
            needed = denied[name]
            raise DeniedError(
                f"calling {name} needs the permission {needed.value!r}, because {_REASONS[needed]}"
            )

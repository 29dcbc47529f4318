"""The permission that each call needs."""

from collections.abc import Set
from enum import StrEnum
from typing import Any

from clusterconsensus.calls.kinds import Call, CloseSession, OpenSession, Ping, Read, Status, Submit
from clusterconsensus.errors import (
    DeniedError,
)


class Permission(StrEnum):
    """A client's permission. No permission implies another."""

    SUBMIT = "submit"
    """Submit changes."""
    READ = "read"
    """Query the state and the status, and receive events."""
    ADMIN = "admin"
    """Change the membership and the master, and take snapshots."""


_PERMISSIONS: dict[type[Any], Permission] = {
    Submit: Permission.SUBMIT,
    OpenSession: Permission.SUBMIT,
    CloseSession: Permission.SUBMIT,
    Read: Permission.READ,
    Status: Permission.READ,
    Ping: Permission.READ,
}


def permission(call: Call | type[Any]) -> Permission:
    """Return the permission that a call, or a kind of call, needs."""
    kind = call if isinstance(call, type) else type(call)
    return _PERMISSIONS.get(kind, Permission.ADMIN)


def demand(call: Call | type[Any], held: frozenset[Permission]) -> None:
    """Check that a caller with these permissions may make a call.

    Raises:
        DeniedError: the needed permission is missing.
    """
    demand_all({permission(call)}, held)


def demand_all(needed: Set[Permission], held: frozenset[Permission]) -> None:
    """Raise ``DeniedError`` unless the caller holds all the needed permissions."""
    if not needed <= held:
        raise DeniedError(
            f"this needs the permission {min(needed - held).value!r}; the caller has "
            f"{', '.join(sorted(held)) or 'none'}"
        )

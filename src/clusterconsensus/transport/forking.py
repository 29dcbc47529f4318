"""Keeps a member's sockets out of forked children, whichever event loop they belong to.

A child that outlives its parent, such as the worker of a process pool, would keep the port in use,
and keep open the connections whose end shows peers and clients that the parent is gone.
"""

import os
from collections.abc import Iterable
from typing import Protocol
from weakref import WeakSet


class SocketOwner(Protocol):
    """A socket, or a connection that has one."""

    def fileno(self) -> int:
        """Return the descriptor, or -1 if it is closed."""


_owners: WeakSet[SocketOwner] = WeakSet()


def drop_at_fork(owner: SocketOwner) -> None:
    """Make forked children drop their copy of a socket."""
    _owners.add(owner)


def drop_inherited(descriptors: Iterable[int]) -> None:
    """Point descriptors at the null device.

    The objects that own these numbers still exist and may close them at any time. If the numbers
    were free by then, they would close a file that was opened since.
    """
    null = os.open(os.devnull, os.O_RDWR)
    wanted = set(descriptors)
    for descriptor in wanted - {null}:
        os.dup2(null, descriptor, inheritable=False)
    if null not in wanted:  # a kqueue is not inherited, so its number is free in the child
        os.close(null)


def _on_forked() -> None:
    if descriptors := [number for each in _owners if (number := each.fileno()) >= 0]:
        drop_inherited(descriptors)
    _owners.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)

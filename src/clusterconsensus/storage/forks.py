"""Closes inherited files and locks in a forked child.

The child must not write to the parent's files, or keep a lock alive after the parent exits.
"""

import os
from typing import Protocol
from weakref import WeakSet


class _Closable(Protocol):
    def close(self) -> None: ...


_open: WeakSet[_Closable] = WeakSet()


def close_in_forked_children(resource: _Closable) -> None:
    """Call ``resource.close()`` in every child that is forked while the object exists."""
    _open.add(resource)


def _on_forked() -> None:
    for each in list(_open):
        each.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)

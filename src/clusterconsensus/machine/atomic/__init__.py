"""Undoes the calls of an atomic ``Machine`` that raise.

The invariant: before a call gets hold of an object of the state, the undo log has saved that object
and all that it reaches, except what an annotation declares immutable. A call gets objects only from
``self`` (``scopes``), and from the view of a table, which never hands out the dict itself.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # a type checker must accept ``{}`` as the initial value
    from collections.abc import MutableMapping as Table
else:
    from clusterconsensus.machine.atomic.table import Table

__all__ = ["Table"]

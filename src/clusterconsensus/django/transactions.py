"""Defers an action until all database transactions that are open in this thread have committed.

Django keeps the callbacks, and drops those of a transaction or savepoint that is rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from django.db import connections


@dataclass(eq=False)
class _Callback:
    """The commit of one database. The last callback in ``waiting`` runs the action."""

    key: object
    subject: Any
    action: Callable[[], None]
    waiting: set[_Callback]

    def __call__(self) -> None:
        if self in self.waiting:  # a test can run a callback twice
            self.waiting.remove(self)
            if not self.waiting:
                self.action()


def after_commit(key: object, subject: object, action: Callable[[], None]) -> None:
    """Run an action after the commits, or now if there is no transaction."""
    waiting: set[_Callback] = set()
    for connection in connections.all(initialized_only=True):
        # Without autocommit, the end of the block is no commit and runs no callbacks.
        if connection.in_atomic_block and connection.commit_on_exit:
            waiting.add(callback := _Callback(key, subject, action, waiting))
            connection.on_commit(callback)
    if not waiting:
        action()


def pending(key: object) -> Any:
    """Return the subject of an action that waits for a transaction of this thread, or None."""
    return next((each.subject for each in _callbacks() if each.key == key and each.waiting), None)


def run_pending() -> None:
    """Run the actions as if their transactions had committed, which that of a test never does."""
    for callback in list(_callbacks()):
        callback()


def _callbacks() -> Iterator[_Callback]:
    for connection in connections.all(initialized_only=True):
        yield from (each for _, each, _ in connection.run_on_commit if type(each) is _Callback)

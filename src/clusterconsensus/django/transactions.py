"""Defers an action until all database transactions that are open in this thread have committed.

Django keeps the callbacks, and drops those of a transaction or savepoint that is rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from django.db import connections


class _Callback:
    """Notes the commit of one database. The last callback in ``waiting`` runs the action."""

    def __init__(self, subject: Any, action: Callable[[], None], waiting: set[_Callback]) -> None:
        self.subject = subject
        self.action = action
        self.waiting = waiting

    def __call__(self) -> None:
        if self in self.waiting:  # a test can run a callback twice
            self.waiting.remove(self)
            if not self.waiting:
                self.action()


def after_commit(subject: object, action: Callable[[], None]) -> None:
    """Run an action after the commits, or now if there is no transaction."""
    waiting: set[_Callback] = set()
    for connection in connections.all(initialized_only=True):
        # Without autocommit, the end of the block is no commit and runs no callbacks.
        if connection.in_atomic_block and connection.commit_on_exit:
            waiting.add(callback := _Callback(subject, action, waiting))
            connection.on_commit(callback)
    if not waiting:
        action()


def pending_subjects() -> Iterator[Any]:
    """Yield the subjects of the actions that wait for a transaction of this thread."""
    return (callback.subject for callback in _callbacks() if callback in callback.waiting)


def run_pending() -> None:
    """Run the actions as if their transactions had committed, which that of a test never does."""
    for callback in list(_callbacks()):
        callback()


def _callbacks() -> Iterator[_Callback]:
    for connection in connections.all(initialized_only=True):
        yield from (each for _, each, _ in connection.run_on_commit if type(each) is _Callback)

"""Defers a task until all database transactions that are open in this thread have committed.

Django keeps the callbacks, and drops those of a transaction or savepoint that is rolled back.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from django.db import connections

logger = logging.getLogger("clusterconsensus.django")

_registered: WeakKeyDictionary[Any, WeakValueDictionary[object, _Callback]] = WeakKeyDictionary()
"""The callbacks of each connection that Django has not dropped. Its own list is hidden while it
runs them. A callback is in no reference cycle, so a rollback removes it from here at once."""


@dataclass(eq=False)
class _Callback:
    """The commit of one database. The callback of the last one in ``waiting`` runs the action."""

    alias: str
    tasks: list[Any]
    action: Callable[[], None]
    connection: Any
    waiting: set[Any]

    def __call__(self) -> None:
        if self.connection in self.waiting:  # a test can run a callback twice
            self.waiting.remove(self.connection)
            try:
                if not self.waiting:
                    self.action()
            except BaseException:  # Django then skips the remaining callbacks
                # The traceback keeps them alive, so a later error would log them again.
                for each in (_registered.pop(self.connection, None) or {}).values():
                    if self.connection in each.waiting:
                        log_loss(each.tasks, "an earlier task of its transaction raised an error")
                raise


def log_loss(tasks: list[Any], reason: str) -> None:
    """Log the id and the path of each task whose transaction has committed without it."""
    for task in tasks:
        text = "failed to enqueue task %s (%r) after the commit: %s"
        logger.error(text, task.id, task.path, reason)


def after_commit(alias: str, tasks: list[Any], action: Callable[[], None]) -> None:
    """Run the action that adds tasks after the commits, or now if there is no transaction."""
    waiting: set[Any] = set()
    for connection in connections.all(initialized_only=True):
        # Without autocommit, the end of the block is no commit and runs no callbacks.
        if connection.in_atomic_block and connection.commit_on_exit:
            waiting.add(connection)
            callback = _Callback(alias, tasks, action, connection, waiting)
            _registered.setdefault(connection, WeakValueDictionary())[tasks[0].id] = callback
            connection.on_commit(callback)
    if not waiting:
        action()


def pending(alias: str, id: str) -> Any:
    """Return a backend's task that waits for a transaction of this thread, or None."""
    waiting = (each.tasks for each in _callbacks() if each.alias == alias and each.waiting)
    return next((task for tasks in waiting for task in tasks if task.id == id), None)


def run_pending() -> None:
    """Run the actions as if their transactions had committed, which that of a test never does."""
    for callback in list(_callbacks()):
        callback()


def _callbacks() -> Iterator[_Callback]:
    for connection in connections.all(initialized_only=True):
        yield from (each for _, each, _ in connection.run_on_commit if type(each) is _Callback)

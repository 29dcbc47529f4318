"""Defers a task until all database transactions that are open in this thread have committed.

The *action* is the function that writes the tasks to the store. Each database connection with an
open transaction gets an ``on_commit`` callback, and the last callback to be called runs the action.
Django drops the callbacks of a transaction or savepoint that is rolled back, so the action then
never runs. An ``alias`` in this module names a backend in ``TASKS``, not a database.
"""

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from weakref import WeakKeyDictionary, WeakValueDictionary

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper as Connection

from clusterconsensus.store.task_record import Record

logger = logging.getLogger("clusterconsensus.django")

_registered: WeakKeyDictionary[Connection, WeakValueDictionary[str, _Callback]] = (
    WeakKeyDictionary()
)
"""The callbacks of each connection, by the id of their first task, for ``_log_skipped_callbacks``.

Django's own list is not accessible while Django runs the callbacks. The references here are weak,
and a callback is in no reference cycle, so it disappears as soon as a rollback drops it.
"""


@dataclass(eq=False)
class _Callback:
    """The ``on_commit`` callback of one connection, for the action that enqueues ``tasks``."""

    alias: str
    tasks: list[Record]
    action: Callable[[], None]
    connection: Connection
    waiting: set[Connection]
    """The connections that have not committed. All callbacks of one action share this set."""

    def __call__(self) -> None:
        """Note the commit of this connection, and run the action if it was the last one."""
        if self.connection not in self.waiting:  # a test can run a callback twice
            return
        self.waiting.remove(self.connection)
        if self.waiting:
            return
        try:
            self.action()
        except BaseException:
            _log_skipped_callbacks(self.connection)
            raise


def _log_skipped_callbacks(connection: Connection) -> None:
    """Log the tasks of the callbacks that Django skips after one has raised an error."""
    # The error's traceback keeps the callbacks alive, so their weak references would stay in
    # ``_registered``. Remove them, or a later error would log the same tasks again.
    callbacks = _registered.pop(connection, None)
    if callbacks is None:
        return
    for callback in callbacks.values():
        was_skipped = connection in callback.waiting
        if was_skipped:
            log_loss(callback.tasks, "an earlier task of its transaction raised an error")


def log_loss(tasks: list[Record], reason: str) -> None:
    """Log the id and the path of each task whose transaction has committed without it."""
    for task in tasks:
        text = "failed to enqueue task %s (%r) after the commit: %s"
        logger.error(text, task.id, task.path, reason)


def after_commit(alias: str, tasks: list[Record], action: Callable[[], None]) -> None:
    """Run the action that adds tasks after the commits, or now if there is no transaction."""
    waiting: set[Connection] = set()
    for connection in connections.all(initialized_only=True):
        # Without autocommit, the end of the block is no commit and runs no callbacks.
        if connection.in_atomic_block and connection.commit_on_exit:
            waiting.add(connection)
            callback = _Callback(alias, tasks, action, connection, waiting)
            callbacks = _registered.setdefault(connection, WeakValueDictionary())
            callbacks[tasks[0].id] = callback
            connection.on_commit(callback)
    if not waiting:
        action()


def pending(alias: str, id: str) -> Record | None:
    """Return a backend's task that waits for a transaction of this thread, or None."""
    for callback in _callbacks():
        if callback.alias == alias and callback.waiting:
            for task in callback.tasks:
                if task.id == id:
                    return task
    return None


def run_pending() -> None:
    """Enqueue this thread's deferred tasks now. Tests need this, as ``TestCase`` never commits."""
    for callback in list(_callbacks()):
        callback()


def _callbacks() -> Iterator[_Callback]:
    """Yield this module's callbacks in the open transactions of this thread."""
    for connection in connections.all(initialized_only=True):
        for _savepoints, callback, _is_robust in connection.run_on_commit:
            if type(callback) is _Callback:
                yield callback

"""The asyncio task of one job, which acts for the task of its loop."""

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any


class JobTask(asyncio.Task[None]):
    """A task that its creator awaits at once, so that the job can cancel only itself.

    It bypasses the task factory, with which Sentry would separate a job's scope from its failure.
    """

    def __init__(self, work: Coroutine[Any, Any, None], context: Context | None) -> None:
        """Start a job's ``work`` on behalf of the current task, and under that task's name.

        ``context`` holds the job's context variables. Without one, a nested job shares those of the
        enclosing job, if that was given any.
        """
        caller = asyncio.current_task()
        assert caller is not None
        if context is None and isinstance(caller, JobTask):
            # The caller logs this job's failure, and needs the job's context variables for that.
            context = caller.context
        super().__init__(work, name=caller.get_name(), context=context)
        self.caller = caller
        """The task that has created this one, and awaits it."""
        self.context: Context | None = context
        self.owner: asyncio.Task[Any] = caller.owner if isinstance(caller, JobTask) else caller
        """The job loop's task, which is the caller unless jobs are nested. It owns the job's
        locks."""


def acts_for(task: asyncio.Task[Any] | None, other: asyncio.Task[Any] | None) -> bool:
    """Return whether a task is ``other``, or runs a job that ``other`` awaits."""
    return task is other or (isinstance(task, JobTask) and acts_for(task.caller, other))

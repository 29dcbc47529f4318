"""The groups of job loops that stop together, such as all loops of a closing store."""

import asyncio
import contextlib
import logging
from typing import Any, Protocol

from clusterconsensus.store.job_task import acts_for

logger = logging.getLogger("clusterconsensus.store")

GRACE_SECONDS = 20.0
"""The default ``grace``. gunicorn and Kubernetes kill a process 30 s after they have asked it to
stop, and the store must close within that time too."""

CANCEL_SECONDS = 2.0
"""How long a job that was cancelled has to end."""


class Stoppable(Protocol):
    """A loop as its groups see it. ``running.loops.JobLoop`` explains the members."""

    grace: float
    is_stopping: bool
    is_busy: bool
    is_logging: bool
    deadline: float
    task: asyncio.Task[Any] | None
    ended: asyncio.Event

    def busy(self) -> contextlib.AbstractContextManager[None]: ...

    def stop(self, grace: float | None = None) -> None: ...

    def detach(self) -> None: ...


class LoopGroup:
    """Loops that stop together. A loop that joins a stopped group ends at once."""

    def __init__(self) -> None:
        self.loops: dict[Stoppable, None] = {}
        """The running loops, as an ordered set."""
        self.is_stopped = False

    def stop(self, grace: float | None = None) -> None:
        """Begin to stop all loops, each within ``grace`` or its own grace period."""
        self.is_stopped = True
        if busy := [loop for loop in self.loops if loop.is_busy and not loop.is_stopping]:
            seconds = max(loop.grace for loop in busy) if grace is None else grace
            logger.info("waiting up to %g s for the running jobs (%d)", seconds, len(busy))
        for loop in self.loops:
            loop.stop(grace)

    async def finish(self) -> None:
        """Stop all loops, and wait until they have ended or their jobs have ignored the stop."""
        self.stop()
        for loop in list(self.loops):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(loop.deadline + CANCEL_SECONDS):
                    await loop.ended.wait()


class Drain(LoopGroup):
    """All loops of one store object."""

    def own_loop(self) -> Stoppable | None:
        """Return the loop of the running task, if it has one."""
        task = asyncio.current_task()
        return next((loop for loop in self.loops if acts_for(task, loop.task)), None)

    @property
    def refuses_work(self) -> bool:
        """Whether the store is closing, and the running task is no loop, which stops by itself."""
        return self.is_stopped and self.own_loop() is None

    def busy(self) -> contextlib.AbstractContextManager[None]:
        """Mark a block that a stop lets finish, if the running task is an idle loop."""
        loop = self.own_loop()
        return contextlib.nullcontext() if loop is None or loop.is_busy else loop.busy()

    async def stop_group(self, group: LoopGroup) -> None:
        """Stop some loops, and wait for them unless the caller is a job."""
        if self.own_loop() is None:
            await group.finish()
        else:
            group.stop()

"""The running jobs of a process that stops jobs at their time limits, and those that hang."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol

from clusterconsensus.store.recipes.queue import Entry
from clusterconsensus.store.recipes.tick_claimer import Tick
from clusterconsensus.store.running.loops import JobLoop

logger = logging.getLogger("clusterconsensus.jobs")

STAY_SECONDS = 2.0
"""A job that still runs this long after its limit hangs."""

current_job = ContextVar["RunningJob | None"]("clusterconsensus.running_job", default=None)


class Observer(Protocol):
    """The worker command, which can replace its process. It is called from any thread."""

    remedy: str
    """The remedy for a job that hangs, for the log."""

    def on_change(self, running_job: RunningJob) -> None: ...


@dataclass(eq=False)
class RunningJob:
    """One run of a job. It is created in the job's thread."""

    observer: ClassVar[Observer | None] = None

    title: str
    work: Entry[Any] | Tick
    ttl: float
    loop: JobLoop
    replace_loop: Callable[[], object]
    """Starts a successor for the loop, which keeps the entry or tick while its job hangs."""
    id: str = ""
    """Identifies the entry to ``OwnLimits.on_timeout``."""
    threads: list[int] = field(default_factory=lambda: [threading.get_native_id()])
    deadline: float | None = None
    """When the job is stopped, in ``steady_seconds``."""
    reason: str = ""
    """The text of the error if the job exceeds its time limit."""
    is_running: bool = True
    is_shielded: bool = False
    """Whether a stop must wait, because the context of ``Jobs`` is being entered or left."""
    hangs: bool = False
    """Whether it is still within its limited call, ``STAY_SECONDS`` after the limit."""

    @property
    def may_be_retried(self) -> bool:
        """Whether the loss of its claim starts a retry. A tick never runs again."""
        return isinstance(self.work, Entry)

    @contextlib.contextmanager
    def running(self) -> Iterator[RunningJob]:
        """Make this the current job of the context, and announce its start and its end."""
        current_job.set(self)
        self.announce()
        try:
            yield self
        finally:
            self.is_running = False
            self.announce()

    def limit(self, deadline: float | None, reason: str) -> None:
        """Note the start of the time limit with the text of its error, or its end with None."""
        self.deadline = deadline
        self.reason = reason
        self.hangs = False
        self.announce()

    def add_thread(self) -> None:
        """Note that the job also runs in the calling thread, so that it is blamed for a block."""
        self.threads.append(threading.get_native_id())
        self.announce()

    def report_hang(self, error: TimeoutError) -> None:
        """Log where the job hangs, and replace its loop unless an observer replaces the process."""
        self.hangs = True
        self.loop.overdue = self.reason
        observer = RunningJob.observer
        remedy = observer.remedy if observer else "it is not retried until it ends"
        logger.error("%s hangs after its time limit; %s", self.title, remedy, exc_info=error)
        if observer is None:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self.replace_loop()

    def announce(self) -> None:
        """Show the observer a change, such as a new backoff."""
        if RunningJob.observer is not None:
            RunningJob.observer.on_change(self)

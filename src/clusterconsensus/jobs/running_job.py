"""Tracks each run of a job, so that it can be stopped at its time limit, or reported as hanging.

A *loop* claims one queue entry or schedule tick at a time, and runs its job. A job *hangs* if it
still runs ``HANG_SECONDS`` after its limit. Under ``clusterconsensus worker``, an *observer* passes
the state of each job to the parent process, which can kill and replace this one.
"""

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

HANG_SECONDS = 2.0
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
    """Names the job in log messages."""
    work: Entry[Any] | Tick
    ttl: float
    """The TTL of the lease that holds the entry or tick, in seconds."""
    loop: JobLoop
    replace_loop: Callable[[], object]
    """Starts a successor for the loop, which keeps the entry or tick while its job hangs."""
    id: str = ""
    """The id of its task; empty if the job is not a task."""
    threads: list[int] = field(default_factory=lambda: [threading.get_native_id()])
    """The native ids of the threads in which the job runs."""
    deadline: float | None = None
    """When the job is stopped, in ``steady_seconds``."""
    reason: str = ""
    """The text of the error if the job exceeds its time limit."""
    is_running: bool = True
    is_shielded: bool = False
    """Whether a stop must wait, because the context of ``Jobs`` is being entered or left."""
    hangs: bool = False
    """Whether it is still within its limited call, ``HANG_SECONDS`` after the limit."""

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
        """Record that a time limit begins or, if ``deadline`` is None, that it no longer applies.

        ``reason`` is the text of the error if the job exceeds the limit.
        """
        self.deadline = deadline
        self.reason = reason
        self.hangs = False
        self.announce()

    def add_thread(self) -> None:
        """Record that the job also runs in the calling thread.

        If that thread blocks the process, the parent can then determine which job is to blame.
        """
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
        """Notify the observer, if there is one, that the state of this job has changed."""
        if RunningJob.observer is not None:
            RunningJob.observer.on_change(self)

"""The time limit, the attempts and the backoff of each task, from the options of its backend.

A ``Ticket`` is the value of a task's queue entry, and has its id and dotted path. A worker has a
*claim* on the entry while it runs the task. Once that is released, the queue can deliver it again.
"""

from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus.django.tasks import results
from clusterconsensus.django.tasks.framework import BaseTaskBackend
from clusterconsensus.django.tasks.options import Limits, options_of, task_limits
from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.orphaned_claims import OnTimeout
from clusterconsensus.jobs.runner import OwnLimits
from clusterconsensus.jobs.running_job import RunningJob
from clusterconsensus.store import Entry
from clusterconsensus.store.model.tickets import Ticket


class TaskLimits:
    """The limits of all tasks of a backend."""

    def __init__(self, backend: BaseTaskBackend) -> None:
        self._alias = backend.alias
        self.common: Limits = options_of(backend)
        """The limits of every task that ``PER_TASK`` does not list."""
        self.by_path = task_limits(backend)
        """The limits of the tasks in ``PER_TASK``, by their dotted paths."""
        all_limits = [self.common, *self.by_path.values()]
        self.max_attempts = max(each.max_attempts for each in all_limits)
        """The highest ``MAX_ATTEMPTS`` of any task."""
        self.stops = any(each.stops for each in all_limits)
        """Whether any task has a ``TIME_LIMIT`` together with ``STOP_AT_LIMIT``."""

    def of(self, ticket: Ticket) -> Limits:
        """Return the limits of a task."""
        return self.by_path.get(ticket.path, self.common)

    def apply(self, jobs: Jobs[Any], on_timeout: OnTimeout) -> None:
        """Install the hooks through which a worker's ``jobs`` follow each task's time limit.

        ``on_timeout`` saves the failure of a task that has blocked or crashed its process. Because
        it also handles crashes, a supervised worker needs the hooks even without time limits.
        """
        has_limits = self.common.time_limit or self.by_path
        is_supervised = RunningJob.observer is not None  # a parent process can report a crash
        if has_limits or is_supervised:
            OwnLimits(self.stops, self._overdue_after, on_timeout).install(jobs)

    def _overdue_after(self, entry: Entry[Ticket]) -> float | None:
        """Return the seconds from an entry's delivery to its overtime, if it has one."""
        return self.of(entry.value).overdue_after()

    def check(self) -> list[checks.CheckMessage]:
        """Return warnings about unsafe limits. An unknown task raises ``ImproperlyConfigured``."""
        for path in self.by_path:
            self._check_path(path)
        warnings = []
        for name, limits in {"a task": self.common, **self.by_path}.items():
            can_outlive_limit = limits.time_limit and not limits.stop_at_limit
            if can_outlive_limit and limits.max_attempts > 1:
                warning = checks.Warning(
                    f"{name} can be retried while an attempt hangs far beyond TIME_LIMIT; "
                    "set STOP_AT_LIMIT to True",
                    hint=_hint_for_stopping(),
                    obj=f"TASKS[{self._alias!r}]",
                    id="clusterconsensus.W010",
                )
                warnings.append(warning)
        return warnings

    def _check_path(self, path: str) -> None:
        """Raise ``ImproperlyConfigured`` unless a task is defined at a path of ``PER_TASK``."""
        try:
            own_path = results.import_task(path).module_path
            if own_path != path:
                raise ImportError(f"the task's own path is {own_path!r}")
        except Exception as error:  # an import can raise anything
            raise ImproperlyConfigured(
                f"invalid task {path!r:.200} in the PER_TASK of TASKS[{self._alias!r}]: {error}"
            ) from error


def _hint_for_stopping() -> str:
    """Return what else a project needs to end a task at its time limit."""
    hint = "Also run the worker with --processes, which ends such a task and no other."
    if any(_finishes_killed_queries(database) for database in settings.DATABASES.values()):
        hint += (
            ' Add "options": "-c client_connection_check_interval=1s" to the OPTIONS of the '
            "PostgreSQL database, or a killed task's query keeps its locks."
        )
    return hint


def _finishes_killed_queries(database: dict[str, object]) -> bool:
    """Return whether an item of ``DATABASES`` keeps running a query whose client has died."""
    is_postgres = "postg" in str(database.get("ENGINE"))  # PostgreSQL or PostGIS
    detects_dead_clients = "client_connection_check_interval" in str(database.get("OPTIONS"))
    return is_postgres and not detects_dead_clients

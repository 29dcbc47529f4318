"""The time limit, the attempts and the backoff of each task, from the options of its backend."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus.django.tasks import results
from clusterconsensus.django.tasks.options import Limits, options_of, task_limits
from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.orphaned_claims import OnTimeout
from clusterconsensus.jobs.runner import OwnLimits
from clusterconsensus.jobs.running_job import RunningJob
from clusterconsensus.store import Entry
from clusterconsensus.store.model.tickets import Ticket


class TaskLimits:
    """The limits of all tasks of a backend."""

    def __init__(self, backend: Any) -> None:
        self._alias = backend.alias
        self.common: Limits = options_of(backend)
        self.by_path = task_limits(backend)
        every = [self.common, *self.by_path.values()]
        self.max_attempts = max(each.max_attempts for each in every)
        self.stops = any(each.stops for each in every)

    def of(self, ticket: Ticket) -> Limits:
        """Return the limits of a task."""
        return self.by_path.get(ticket.path, self.common)

    def apply(self, jobs: Jobs[Any], on_timeout: OnTimeout) -> None:
        """Make jobs enforce the limits. ``on_timeout`` fails a task whose process has died."""
        if self.common.time_limit or self.by_path or RunningJob.observer is not None:
            OwnLimits(self.stops, self._release_after, on_timeout).install(jobs)

    def _release_after(self, entry: Entry[Ticket]) -> float | None:
        return self.of(entry.value).release_after()

    def check(self) -> list[Any]:
        """Return warnings about unsafe limits. An unknown task raises ``ImproperlyConfigured``."""
        for path in self.by_path:
            try:
                if (name := results.import_task(path).module_path) != path:
                    raise ImportError(f"the task's own path is {name!r}")
            except Exception as error:  # an import can raise anything
                raise ImproperlyConfigured(
                    f"invalid task {path!r:.200} in the PER_TASK of TASKS[{self._alias!r}]: {error}"
                ) from error
        hint = "Also run the worker with --processes, which ends such a task and no other."
        if any(map(_finishes_killed_queries, settings.DATABASES.values())):
            hint += (
                ' Add "options": "-c client_connection_check_interval=1s" to the OPTIONS of the '
                "PostgreSQL database, or a killed task's query keeps its locks."
            )
        return [
            checks.Warning(
                f"{name} can be retried while an attempt is still running beyond TIME_LIMIT; "
                "set STOP_AT_LIMIT to True",
                hint=hint,
                obj=f"TASKS[{self._alias!r}]",
                id="clusterconsensus.W010",
            )
            for name, own in {"a task": self.common, **self.by_path}.items()
            if own.time_limit and own.max_attempts > 1 and not own.stop_at_limit
        ]


def _finishes_killed_queries(database: dict[str, Any]) -> bool:
    """Return whether an item of ``DATABASES`` is PostgreSQL or PostGIS, without the check."""
    engine, options = str(database.get("ENGINE")), str(database.get("OPTIONS"))
    return "postg" in engine and "client_connection_check_interval" not in options

"""Finds the task backend that a command's option ``--backend`` names."""

from django.core.management.base import CommandError

from clusterconsensus.django.tasks import TaskBackend, framework


def backend_of(alias: str) -> TaskBackend:
    """Return a backend, or raise ``CommandError``."""
    backends = framework.package.task_backends
    backend = backends[alias] if alias in backends else None  # it has no ``get``
    if not isinstance(backend, TaskBackend):
        raise CommandError(f"TASKS[{alias!r}] must use clusterconsensus.django.tasks.TaskBackend")
    return backend

"""A backend for ``django.tasks``, and for its backport ``django_tasks``.

It is an adapter of ``jobs.tasks``. ``backend`` has the class, ``options`` its options, and
``limits`` those of each task. ``records`` and ``execution`` extend the modules of those names,
``results`` shows a record to Django, and ``schedules`` enqueues periodic tasks. ``framework``
selects Django's or the backport's classes.
"""

from clusterconsensus.django.tasks.backend import TaskBackend
from clusterconsensus.django.tasks.results import TaskAbandonedError

__all__ = ["TaskAbandonedError", "TaskBackend"]

"""A backend for ``django.tasks``, and for its backport ``django_tasks``.

``backend`` has the class and ``options`` its options. ``records`` keeps the state of each task in
the store, ``results`` shows a record to Django, ``execution`` runs a task within its
``limits``, and ``schedules`` enqueues periodic ones. ``framework`` selects Django's or the
backport's classes.
"""

from clusterconsensus.django.tasks.backend import TaskBackend
from clusterconsensus.django.tasks.results import TaskAbandonedError

__all__ = ["TaskAbandonedError", "TaskBackend"]

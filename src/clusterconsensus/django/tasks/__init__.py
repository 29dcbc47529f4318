"""A backend for ``django.tasks``, and for its backport ``django_tasks``.

``backend`` has the class, ``records`` keeps the state of each task in the store, ``results`` shows
a record to Django, and ``execution`` runs a task. ``framework`` selects Django's or the backport's
classes.
"""

from clusterconsensus.django.tasks.backend import TaskBackend
from clusterconsensus.django.tasks.results import TaskAbandonedError

__all__ = ["TaskAbandonedError", "TaskBackend"]

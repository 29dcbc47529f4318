"""The configuration of the app ``clusterconsensus.django``."""

from importlib import import_module

import django
from django.apps import AppConfig
from django.conf import settings


class Config(AppConfig):
    """Makes ``manage.py check`` examine ``TASKS``, which Django 6 does only once it is imported."""

    name = "clusterconsensus.django"

    def ready(self) -> None:
        """Import the task framework if a backend of this app is used, which registers the check."""
        backends = getattr(settings, "TASKS", {}).values()
        is_used = any(each.get("BACKEND", "").startswith(self.name) for each in backends)
        if is_used and django.VERSION >= (6,):  # before that, the backport may be missing
            import_module(f"{self.name}.tasks.framework")

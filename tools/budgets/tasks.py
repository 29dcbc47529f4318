"""A Django project with one task. A worker imports it, and sets ``store``."""

import django
from django.conf import settings

store = None
BACKEND = {
    "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
    "OPTIONS": {"STORE": f"{__name__}.store", "CLAIM_TTL": 3600},
}

settings.configure(
    INSTALLED_APPS=["django_tasks"] * (django.VERSION < (6,)), TASKS={"default": BACKEND}
)
django.setup()

from clusterconsensus.django.tasks.framework import package  # noqa: E402 - it reads the settings


@package.task
def nothing():
    pass

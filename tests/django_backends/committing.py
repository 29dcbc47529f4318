"""The settings of ``committing_cases``: two databases and ``ON_COMMIT``."""

import django

SECRET_KEY, ROOT_URLCONF = "test", "tests.django_backends.committing_cases"
INSTALLED_APPS = ["django_tasks"] * (django.VERSION < (6,))
TEST_RUNNER = "clusterconsensus.django.testing.Runner"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "ATOMIC_REQUESTS": True},
    "other": {"ENGINE": "django.db.backends.sqlite3"},
}
TASKS = {
    "default": {
        "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
        "OPTIONS": {"ON_COMMIT": True},
    }
}

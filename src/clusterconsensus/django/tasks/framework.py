"""The task framework of the project: the backport if it is an installed app, or else Django's."""

from importlib import import_module
from typing import Any

import django
from django.conf import settings

_apps = {name.partition(".")[0] for name in settings.INSTALLED_APPS}
_is_backport = django.VERSION < (6,) or "django_tasks" in _apps
_name = "django_tasks" if _is_backport else "django.tasks"

try:
    package = import_module(_name)
except ModuleNotFoundError as error:
    raise ImportError("tasks need Django 6, or the backport: pip install django-tasks") from error

base = import_module(f"{_name}.base")
signals = import_module(f"{_name}.signals")
exceptions = import_module(f"{_name}.exceptions")
_json_module = f"{_name}.utils" if _is_backport else "django.utils.json"
normalize_json = import_module(_json_module).normalize_json
Task: Any = base.Task
TaskResult: Any = base.TaskResult
BaseTaskBackend: Any = import_module(f"{_name}.backends.base").BaseTaskBackend
InvalidTask: Any = exceptions.InvalidTaskError if _is_backport else exceptions.InvalidTask

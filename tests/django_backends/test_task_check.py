"""``manage.py check`` examines ``TASKS`` even if nothing has imported a task."""

import os
import sys

import django
import pytest

from tests.harness.commands import run_process
from tests.support.patience import PATIENCE

SETTINGS = """
import django

SECRET_KEY, DEBUG = "test", True
INSTALLED_APPS = ["clusterconsensus.django"] + ["django_tasks"] * (django.VERSION < (6,))
TASKS = {
    "default": {
        "BACKEND": "clusterconsensus.django.tasks.TaskBackend",
        "OPTIONS": {"SCHEDULES": {"reports.nightly": "@daily", "shop.tasks.misspelt": "@daily"}},
    }
}
"""


ANNOTATION = ": KnownToTypeCheckers" * (django.VERSION >= (6,))  # Django 5.2.0 evaluates it
REPORTS = f"""
from clusterconsensus.django.tasks.framework import package

@package.task(takes_context=True)
def nightly(context{ANNOTATION}): ...
"""


@pytest.mark.slow
def test_check_names_only_the_bad_schedule_in_a_project_whose_urls_import_no_task(tmp_path):
    (tmp_path / "settings.py").write_text(SETTINGS)
    (tmp_path / "reports.py").write_text(REPORTS)
    done = run_process(
        [sys.executable, "-m", "django", "check"],
        cwd=tmp_path,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert "(clusterconsensus.E002) invalid item 'shop.tasks.misspelt'" in done.stderr
    assert "reports.nightly" not in done.stderr

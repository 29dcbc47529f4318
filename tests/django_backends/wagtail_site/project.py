"""Creates the site's files. A directory that the hosts share replaces the database server."""

import sys
from pathlib import Path

from tests.django_backends.hosts import SETTINGS
from tests.harness.commands import run_process
from tests.support.documents import read
from tests.support.patience import PATIENCE

USERS = ["ada", "grace", "edsger", "barbara"]
PASSWORD = "only for this test"
LOGIN_LIMIT = 5

OWN_SETTINGS = f"""
INSTALLED_APPS += ["allauth", "allauth.account"]
MIDDLEWARE += ["allauth.account.middleware.AccountMiddleware"]
AUTHENTICATION_BACKENDS = ["allauth.account.auth_backends.AuthenticationBackend"]
ACCOUNT_EMAIL_VERIFICATION = "none"
ACCOUNT_RATE_LIMITS = {{"login_failed": "{LOGIN_LIMIT}/h/key"}}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
MEDIA_ROOT = SHARED / "media"
DATABASES["default"]["NAME"] = SHARED / "db.sqlite3"
DATABASES["default"]["OPTIONS"] = {{
    "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
    "transaction_mode": "IMMEDIATE",
    "timeout": {PATIENCE},
}}
"""
LOCAL_SETTINGS = """
from .base import TASKS

DEBUG = False
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler", "level": "WARNING"}},
    "root": {"handlers": ["console"]},
}
TASKS["default"]["OPTIONS"]["SCHEDULES"]["shop.tasks.report"] = "* * * * *"
TASKS["default"]["OPTIONS"]["MAX_BACKOFF"] = 1
"""
URLS = """
from shop import tasks

urlpatterns[:0] = [
    path("accounts/", include("allauth.urls")),
    path("me", tasks.me),
    path("enqueue/<name>", tasks.enqueue),
    path("result/<id>", tasks.result),
    path("idle", tasks.is_idle),
    path("flood/<name>", tasks.flood),
]
"""
MIGRATION = f"""
from django.contrib.auth.hashers import make_password
from django.db import migrations


def add_users(apps, editor):
    for name in {USERS}:  # a second run violates the unique names
        apps.get_model("auth", "User").objects.create(
            username=name, password=make_password({PASSWORD!r}), is_superuser=True
        )


class Migration(migrations.Migration):
    dependencies = [
        ("home", "0002_create_homepage"),
        ("auth", "0012_alter_user_first_name_max_length"),
    ]
    operations = [migrations.RunPython(add_users)]
"""
"""The migration of a later deploy."""


def create(shared):
    """Return the text of each file, by its path in the project."""
    (source := shared / "source").mkdir(parents=True)
    command = [sys.executable, "-m", "wagtail.bin.wagtail", "start", "shop", source]
    run_process(command, check=True, timeout=PATIENCE)
    paths = (path for path in source.rglob("*") if path.is_file())
    files = {str(path.relative_to(source)): read(path) for path in paths}
    files["shop/settings/base.py"] += f"SHARED = Path({str(shared)!r}){OWN_SETTINGS}{SETTINGS}"
    files["shop/settings/local.py"] = LOCAL_SETTINGS
    files["shop/tasks.py"] = read(Path(__file__).with_name("additions.py"))
    files["shop/urls.py"] += URLS
    return files

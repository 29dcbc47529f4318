"""Keeps Django's tests from the real store of a project that has not added the test runner."""

import os
import tempfile
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.template import Template
from django.test.utils import instrumented_test_render

from clusterconsensus import sync
from clusterconsensus.sync.store import directory_of
from clusterconsensus.sync.wrapper import any_bridge_of
from clusterconsensus.testing.store import BlockingTemporaryStore
from clusterconsensus.util.variables import variable_of

SETTING = "CLUSTERCONSENSUS_TESTS_USE_REAL_STORE"


def refuse_in_tests(store: sync.BaseStore[Any] | None) -> None:
    """Raise ``ImproperlyConfigured`` if a test would use a store that is not temporary.

    ``store`` is None for the default store, before it has been created.
    """
    if _is_test_environment() and not (getattr(settings, SETTING, False) or _is_temporary(store)):
        raise ImproperlyConfigured(
            "a test would use the real store: set TEST_RUNNER to "
            "'clusterconsensus.django.testing.Runner', or add 'clusterconsensus.django.testing' to "
            f"pytest_plugins. If the store exists only for these tests, set {SETTING} = True"
        )


def _is_test_environment() -> bool:
    """Return whether Django's ``setup_test_environment`` is in effect.

    A test cannot override either sign, as it can a setting. Neither suffices alone: the mail
    backend ``locmem`` creates the outbox, and the debug toolbar instruments templates.
    """
    return hasattr(mail, "outbox") and instrumented_test_render in vars(Template).values()


def _is_temporary(store: sync.BaseStore[Any] | None) -> bool:
    if isinstance(store, BlockingTemporaryStore) or (store and any_bridge_of(store).redirection):
        return True
    if isinstance(store, sync.StoreClient):
        return False
    if isinstance(store, sync.Store):
        directory = directory_of(store)
    else:  # it will read the variables at its first use
        directory = os.environ.get(variable_of("directory")) or os.sep
    return Path(directory).resolve().is_relative_to(Path(tempfile.gettempdir()).resolve())

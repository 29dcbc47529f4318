"""Keeps Django's tests from a real store.

Nothing of Django is imported here: a program that runs its tests has loaded all that is needed.
"""

import sys
import tempfile
from pathlib import Path

from clusterconsensus.util.variables import text_of

SETTING = "CLUSTERCONSENSUS_TESTS_USE_REAL_STORE"


def is_in_tests() -> bool:
    """Return whether Django's ``setup_test_environment`` is in effect.

    A test cannot override either sign, as it can a setting. Neither suffices alone: the mail
    backend ``locmem`` creates the outbox, and the debug toolbar instruments templates.
    """
    utilities = sys.modules.get("django.test.utils")
    if utilities is None or not hasattr(sys.modules.get("django.core.mail"), "outbox"):
        return False
    return utilities.instrumented_test_render in vars(utilities.Template).values()


def refuse_real_store(directory: str | None) -> None:
    """Raise ``ImproperlyConfigured`` in a test, unless the store is temporary or is allowed.

    ``directory`` is that of the store's member, or None for a client.
    """
    if not is_in_tests() or getattr(sys.modules["django.conf"].settings, SETTING, False):
        return
    if directory and _resolved(directory).is_relative_to(_resolved(tempfile.gettempdir())):
        return
    raise sys.modules["django.core.exceptions"].ImproperlyConfigured(
        "a test would use the real store: set TEST_RUNNER to "
        "'clusterconsensus.django.testing.Runner', or add 'clusterconsensus.django.testing' to "
        "pytest_plugins. An async or unshared store needs a temporary store's redirect instead. "
        f"If the store exists only for these tests, set {SETTING} = True in Django's settings"
    )


def refuse_store_of_variables() -> None:
    """Call ``refuse_real_store`` for the store that the environment variables name now."""
    if is_in_tests():
        refuse_real_store(text_of("directory"))


def _resolved(path: str) -> Path:
    return Path(path).expanduser().resolve()

"""Django's settings for one test, in the test's own process."""

import contextlib

from django.conf import LazySettings, settings
from django.test import override_settings

BACKEND = "clusterconsensus.django.cache.Cache"


@contextlib.contextmanager
def project(**values):
    """Return a block with Django's default settings and some others."""
    own, previous = LazySettings(), settings._wrapped
    own.configure(SECRET_KEY="test")
    settings._wrapped = own._wrapped
    try:
        with override_settings(**values):
            yield
    finally:
        settings._wrapped = previous

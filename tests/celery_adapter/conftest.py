"""Fixtures that all tests of the Celery adapter share."""

import pytest

from clusterconsensus.celery.stores import access_for
from clusterconsensus.testing import BlockingTemporaryStore


@pytest.fixture
def store():
    """Provide an empty store, which the adapter uses in this process. Its clock can ``advance``."""
    with BlockingTemporaryStore() as temporary, temporary.redirect(access_for(None).store):
        yield temporary

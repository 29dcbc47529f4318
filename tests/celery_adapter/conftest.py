"""Fixtures that all tests of the Celery adapter share."""

import pytest

from clusterconsensus.celery.stores import get_store
from clusterconsensus.testing import BlockingTemporaryStore


@pytest.fixture
def store():
    """Provide an empty store, which the adapter uses in this process. Its clock can ``advance``."""
    with BlockingTemporaryStore() as temporary, temporary.redirect(get_store()):
        yield temporary

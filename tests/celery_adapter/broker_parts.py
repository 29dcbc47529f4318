"""The parts of the broker that run in the store's event loop, for tests in virtual time."""

from unittest.mock import Mock

from clusterconsensus.celery.deliveries import Deliveries
from clusterconsensus.celery.prefetch import Prefetch
from clusterconsensus.celery.revocations import Revocations
from clusterconsensus.celery.stores import access_for

ACCESS = access_for(None)
REVOCATIONS = Revocations(ACCESS)


def new_prefetch():
    """Return the prefetch of a channel whose reader always waits for a message."""
    reader = Mock()
    return Prefetch(Deliveries(ACCESS, reader.fail), reader)

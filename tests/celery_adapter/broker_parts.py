"""The parts of the broker that run in the store's event loop, for tests in virtual time."""

from unittest.mock import Mock

from clusterconsensus.celery.deliveries import Deliveries
from clusterconsensus.celery.prefetch import Prefetch
from clusterconsensus.celery.revocations import Revocations
from clusterconsensus.celery.stores import access_for

ACCESS = access_for(None)
REVOCATIONS = Revocations(ACCESS)


def new_prefetch(**state_of_reader):
    """Return the prefetch of a channel whose reader, by default, waits for a message."""
    reader = Mock(hub=None, is_waiting=True, is_present=True, is_slow=False, wants_message=True)
    reader.configure_mock(**state_of_reader)
    return Prefetch(Deliveries(ACCESS, reader.fail), reader)

"""The parts of the broker that run in the store's event loop, for tests in virtual time."""

from unittest.mock import Mock

from clusterconsensus.celery.deliveries import Deliveries
from clusterconsensus.celery.prefetch import Prefetch
from clusterconsensus.celery.revocations import Revocations
from clusterconsensus.celery.stores import access_for

ACCESS = access_for(None)
REVOCATIONS = Revocations(ACCESS)


class _ReadPrefetch(Prefetch):
    """A prefetch whose reader takes each message as soon as it is woken."""

    def __init__(self, reader):
        super().__init__(Deliveries(ACCESS, reader.fail), reader)
        reader.wake = self._read

    async def add_feed(self, store, feed):
        self._store = store
        await super().add_feed(store, feed)

    def _read(self):
        for feed in self._feeds:
            feed.unseen.clear()
        if self.awaits_demand and self._reader.is_waiting:
            self.awaits_demand = False
            self._store.spawn(self.resume(self._store))


def new_prefetch(**state_of_reader):
    """Return the prefetch of a channel whose reader, by default, waits for a message."""
    reader = Mock(hub=None, is_waiting=True, is_present=True, is_slow=False, wants_message=True)
    reader.configure_mock(**{"waiting_tasks": 0} | state_of_reader)
    return _ReadPrefetch(reader)

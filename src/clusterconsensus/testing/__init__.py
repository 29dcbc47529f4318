"""Suites for the parts that you bring yourself: a transport, a file system, a state machine.

Each port of this library is a contract, and each suite tries one of them on your part, from pytest
or without it::

    from clusterconsensus.testing import TransportSuite, examine

    class TestMine(TransportSuite):
        def make(self, address, member_id):
            return MyTransport(address)

    if __name__ == "__main__":
        print(examine(TestMine).describe())

``TemporaryStore`` and ``BlockingTemporaryStore`` are stores for the unit tests of an application.

Reading order: ``suite``; ``transports`` with ``messages`` (messages and who judges them),
``proxies`` (bad networks), ``peer_process`` (another process), ``harness`` (all of these together)
and
``cluster``; ``files``; ``states``.
"""

from clusterconsensus.testing.files import FilesSuite
from clusterconsensus.testing.states import StateSuite
from clusterconsensus.testing.store import BlockingTemporaryStore, TemporaryStore
from clusterconsensus.testing.suite import ConformanceError, Suite, examine
from clusterconsensus.testing.transports import TransportSuite

__all__ = [
    "BlockingTemporaryStore",
    "ConformanceError",
    "FilesSuite",
    "StateSuite",
    "Suite",
    "TemporaryStore",
    "TransportSuite",
    "examine",
]

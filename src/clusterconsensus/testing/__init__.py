"""Conformance test suites for custom transports, storage backends and state machines.

Each suite tests your implementation against one of the library's interfaces, with or without
pytest::

    from clusterconsensus.testing import TransportSuite, examine

    class TestMine(TransportSuite):
        def make(self, address, member_id):
            return MyTransport(address)

    if __name__ == "__main__":
        print(examine(TestMine).describe())

``TemporaryStore`` and ``BlockingTemporaryStore`` are stores for the unit tests of an application.
``with_context`` calls a method of a ``Machine`` in a unit test.

Reading order: ``suite``; ``transports`` with its helpers ``messages`` (test messages and a checking
receiver), ``proxies`` (network faults), ``peer_process`` (a peer in a subprocess), ``harness`` and
``cluster``; ``files``; ``states``.
"""

from clusterconsensus.testing.files import FilesSuite
from clusterconsensus.testing.methods import with_context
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
    "with_context",
]

"""The simulated network passes the transport conformance suite, on virtual time."""

import itertools
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import Any

import pytest

from clusterconsensus import Member, Transport
from clusterconsensus.settings import MIB
from clusterconsensus.simulation import Network, SimulatedTransport, World
from clusterconsensus.testing import TransportSuite
from clusterconsensus.testing.peer_process import Answering
from tests.simulation.helpers import Watched

GARBLED = 20


class Neighbour:
    """A process of a simulated machine."""

    def __init__(self, network: Network, transport: SimulatedTransport) -> None:
        self.network = network
        self.transport = transport

    def kill(self) -> None:
        self.network.hang_up(self.transport, told=True)

    def stop(self) -> None:
        self.transport.loop.pause()

    def go_on(self) -> None:
        self.transport.loop.resume()


class Garbling:
    """The network damages frames until it has done so a few times."""

    def __init__(self, network: Network, address: str) -> None:
        self.address = address
        self.network = network
        network.garble = 0.2

    @property
    def is_harmless(self) -> bool:
        if self.network.counts["garbled"] >= GARBLED:
            self.network.garble = 0.0
        return not self.network.garble


@pytest.mark.slow
class TestSimulatedNetwork(TransportSuite):
    world: World
    network: Network

    def setup_method(self) -> None:
        self.world = World(1)
        self.network = Network(self.world, Random(1), Watched())
        self.names = (f"machine {number}" for number in itertools.count())

    def address(self) -> str:
        return next(self.names)

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        self.world.run(main)

    def make(self, address: str, member_id: str) -> Transport:
        transport = self.network.transport(self.world.outside, address)
        transport.max_message_bytes = MIB
        return transport

    @asynccontextmanager
    async def damaging_way(self, target: str) -> AsyncIterator[Any]:
        yield Garbling(self.network, target)

    @contextmanager
    def silent_address(self) -> Iterator[str]:
        address = self.address()
        self.network.machines_off.add(address)
        yield address

    @asynccontextmanager
    async def neighbour(self, own: Member, to: Member, cluster: str) -> AsyncIterator[Any]:
        transport = self.network.transport(self.world.make_loop(own.id), own.address)
        await transport.attach(cluster, own, Answering(transport, own, to, cluster))
        yield Neighbour(self.network, transport)
        self.network.hang_up(transport, told=True)

    # Whole clusters on it are what the simulator is for.
    test_a_cluster_lives_on_it = None  # type: ignore[assignment]  # no check

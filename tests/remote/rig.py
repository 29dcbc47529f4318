"""Real stores and real clients on virtual time, with connections that a test can disturb."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, aclosing
from unittest.mock import Mock

from clusterconsensus import ConsensusError, Participant, Settings
from clusterconsensus.client.connector import ConnectError, ResponseLostError
from clusterconsensus.participant.client_handler import ParticipantClientHandler
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.simulation.world.worker import SimulatedWorker
from clusterconsensus.store import StoreClient
from clusterconsensus.store.embedded import StoreOnParticipant
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.codec import StoreCodec
from clusterconsensus.transport.client_protocol import admit, error_reply, respond
from clusterconsensus.transport.responder import ALL_PERMISSIONS, Caller


class Exchange:
    """One request and its response. Its fault is None, "silent" (never executed), "unanswered"
    (executed, and no more data arrives) or "broken" (executed, and the connection is reset)."""

    def __init__(self, client, address, verb, headers, body):
        self.status, self.headers = 0, {}
        self.client, self.address, self.verb, self.body = client, address, verb, body
        self.fault = client.fault(self)
        self.chunks = asyncio.Queue(1)
        self.task = asyncio.create_task(self.serve({k.lower(): v for k, v in headers.items()}))

    async def serve(self, headers):
        if self.fault == "silent":
            return
        handler = ParticipantClientHandler(self.client.rig.stores[self.address].participant)
        caller = Caller("", self.client.permissions)
        try:
            responder = admit(handler, "store", self.verb, caller)
            reply = await respond(responder, self.verb, headers, self.body, caller)
        except ConsensusError as error:
            reply = error_reply(error)
        self.status, self.headers = reply.status, reply.headers
        if handler._access.service is None:
            self.headers.pop("clusterconsensus-cluster", None)
        if isinstance(reply.content, bytes):
            await self.chunks.put(reply.content)
        else:
            async with aclosing(reply.content):
                async for chunk in reply.content:
                    await self.chunks.put(chunk)
        await self.chunks.put(b"")

    async def read(self):
        while True:
            chunk = await self.chunks.get()
            await asyncio.sleep(0.001)
            if self.fault == "broken":
                raise ResponseLostError("reset")
            if not self.fault:
                return chunk

    def close(self):
        self.task.cancel()
        self.client.open.remove(self)


class Wires:
    def __init__(self, client):
        self.client = client

    async def request(self, address, verb, headers, body):
        client = self.client
        await asyncio.sleep(0.001)
        if (address := client.route(address)) not in client.rig.stores:
            raise ConnectError("refused")
        client.sent[verb] += 1
        client.open.append(Exchange(client, address, verb, headers, body))
        return client.open[-1]

    async def aclose(self):
        for exchange in self.client.open:
            exchange.fault = "broken"
            if exchange.chunks.empty():
                exchange.chunks.put_nowait(b"")


class RigClient(StoreClient):
    def __init__(self, rig, addresses, permissions=ALL_PERMISSIONS, **options):
        self.rig, self.permissions, self.chance = rig, permissions, rig.rng
        self.sent, self.open = Counter(), []
        self.fault = lambda exchange: None
        self.route = lambda address: address
        super().__init__(list(addresses), **options)

    def _make_connector(self, addresses, cluster, tls):
        return Wires(self)

    def now(self):
        return self.rig.world.now

    def disturb(self, fault):
        """Choose the fault of open and future exchanges."""
        self.fault = fault
        for exchange in self.open:
            exchange.fault = fault(exchange)


class Rig:
    def __init__(self, seed):
        self.world = World(seed)
        self.rng = self.world.chance("test")
        self.network = Network(self.world, self.rng, Trace(None, lambda: self.world.now))
        self.stores, self.stack = {}, AsyncExitStack()

    async def cluster(self, names, *, legacy=False, **settings):
        """Start members. With ``legacy`` they offer only the protocol of feature level 3."""
        loop = self.world.outside
        for name in names:
            state = StoreState()
            participant = Participant(
                cluster="store",
                member=name,
                members={each: f"{each}:1" for each in names},
                state=state,
                codec=StoreCodec(),
                directory="/data",
                settings=Settings(segment_bytes=65536, snapshot_on_close=False, **settings),
                transport=self.network.transport(loop, f"{name}:1"),
                environment=Environment(
                    files=Disk(),
                    make_worker=lambda _: SimulatedWorker(loop, lambda: 0.001, Mock()),
                    clock=loop.time,
                    wall_seconds=lambda: 1e9 + int(self.world.now),  # coarse, so nonces collide
                    chance=self.world.chance(name),
                    pause=lambda _: None,
                ),
            )
            self.stores[name] = StoreOnParticipant(participant, state, clock=loop.time)
            if legacy:
                participant.client_access.service = None
            await self.stack.enter_async_context(participant)
            await self.stack.enter_async_context(self.stores[name])
        for name in names:
            await self.stores[name].get("ready")
        await asyncio.sleep(0.5)
        return [self.stores[name] for name in names]

    async def client(self, addresses="a", **options):
        return await self.stack.enter_async_context(RigClient(self, addresses, **options))

    def isolate(self, name):
        for other in self.stores:
            self.network.cuts |= {(f"{name}:1", f"{other}:1"), (f"{other}:1", f"{name}:1")}


def simulate(main, seed=0):
    rig = Rig(seed)

    async def run():
        async with rig.stack:
            await main(rig)

    rig.world.run(run(), until=600)


async def take(watch, count):
    return [await anext(watch) for _ in range(count)]

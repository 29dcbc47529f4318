"""Lines for the clients of a ``Rig``, on virtual time."""

import asyncio

from clusterconsensus import ConsensusError
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.upgrade import NoUpgradeError, Upgraded
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.store import line
from clusterconsensus.transport import line_frames
from clusterconsensus.transport.client_protocol import admit, respond
from clusterconsensus.transport.responder import Caller
from tests.store.client.rig import RigClient, Wires


class End(asyncio.Transport):
    """One end of a line. ``on_write`` returns the delay of some data, or None to drop it."""

    def __init__(self, on_write):
        self.on_write, self.is_closed = on_write, False
        self.peer = self.on_data = None
        self.on_lost = lambda: None
        self.part_bytes = lambda: None

    def write(self, data):
        if (delay := self.on_write(data)) is not None:
            size = self.part_bytes() or len(data)
            for index, start in enumerate(range(0, len(data), size)):
                part = data[start : start + size]
                asyncio.get_running_loop().call_later(delay + index / 2, self.peer.receive, part)

    def receive(self, data):
        if not self.is_closed:
            self.on_data(data)

    def abort(self):
        if not self.is_closed:
            self.is_closed = True
            asyncio.get_running_loop().call_soon(lambda: self.on_lost())
            asyncio.get_running_loop().call_later(0.002, self.peer.abort)

    close = abort

    def is_closing(self):
        return self.is_closed

    def get_write_buffer_size(self):
        return 0


class RigUpgrade(Upgraded):
    def __init__(self, end, headers):
        self.end, self.headers = end, {name.lower(): value for name, value in headers.items()}

    async def attach(self, protocol):
        self.end.on_data = protocol.data_received
        self.end.on_lost = lambda: protocol.connection_lost(None)
        protocol.connection_made(self.end)

    def close(self):
        self.end.abort()


class LineWires(Wires):
    async def upgrade(self, address, endpoint, headers):
        client = self.client
        client.upgrades.append(address)
        await asyncio.sleep(0.002)
        if address not in client.rig.stores or address in client.silent:
            raise ConnectError("refused")
        handler = ParticipantClientHandler(client.rig.stores[address].participant)
        caller = Caller("", client.permissions)
        headers = {name.lower(): value for name, value in headers.items()}
        try:
            responder = admit(handler, "store", endpoint, caller)
            reply = await respond(
                responder, endpoint, headers | {"connection": "upgrade"}, b"", caller
            )
        except ConsensusError as error:
            raise NoUpgradeError(str(error)) from None

        def on_request(data):
            client.frames.append((address, line.decode_request(data[line_frames.HEAD.size :])))
            return 0.001

        def on_response(data):
            return None if address in client.silent else client.line_delay

        near, far = End(on_request), End(on_response)
        near.peer, far.peer = far, near
        far.part_bytes = lambda: client.line_part_bytes
        far.on_data, far.on_lost = reply.line.receive, reply.line.drain
        reply.line.attach(far, lambda: None)
        return RigUpgrade(near, reply.headers)


class LineRigClient(RigClient):
    """A client that gets lines, and records what it sends on them."""

    def __init__(self, *arguments, **options):
        self.upgrades, self.frames, self.line_delay = [], [], 0.001
        self.line_part_bytes = None
        """If set, a response on a line arrives in parts of this size, two each second."""
        self.silent = set()
        """The addresses that execute the requests on a line, but do not respond."""
        super().__init__(*arguments, **options)

    def _make_connector(self, addresses, cluster, tls):
        return LineWires(self)

    async def warm_up(self, call=None):
        """Make calls until the lines are open and the master is found, and reset the records."""
        for _ in range(30):
            await (call or self.delete)("unused")
            await asyncio.sleep(0.2)
        self.sent.clear()
        self.frames.clear()
        self.upgrades.clear()

    def targets(self, kind):
        """Return the addresses that have got a kind of request on a line."""
        return {address for address, request in self.frames if isinstance(request, kind)}


async def line_client(rig, addresses="a", **options):
    return await rig.stack.enter_async_context(LineRigClient(rig, addresses, **options))

"""A real store, and servers in front of it that relay, hang or respond in a member's place."""

import asyncio
from contextlib import asynccontextmanager, suppress

from clusterconsensus import Settings
from clusterconsensus.admin import Admin
from clusterconsensus.store import Store
from clusterconsensus.transport.address import parse_address
from tests.transport.helpers import free_port

SHORT_ELECTIONS = Settings(election_timeout_seconds=0.25, heartbeat_seconds=0.025)


@asynccontextmanager
async def member(directory, **options):
    """Yield a store of one member, and the address for its clients."""
    members = {"a": f"127.0.0.1:{free_port()}"}
    async with (
        Store("a", members=members, directory=directory / "a", settings=SHORT_ELECTIONS) as store,
        Admin(store, address="127.0.0.1:0", **options) as admin,
    ):
        await store.get("ready")
        yield store, admin.address


def page(status, body=b"", *headers):
    """Return an HTTP response that keeps its connection open."""
    lines = [f"HTTP/1.1 {status} Text", f"Content-Length: {len(body)}", *headers]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


class Front:
    """A TCP proxy. Its attributes apply at once, also to open connections.

    Arguments:
        target: Where requests go. Without one, they are discarded.
        response: What the client gets in place of each response.
    """

    def __init__(self, target=None, response=None):
        self.target, self.response = target, response
        self.is_frozen = False
        self.received = b""
        self.connections = 0
        self._tasks = set()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self, reader, writer):
        self.connections += 1
        task = asyncio.create_task(self._serve(reader, writer))
        task.add_done_callback(lambda _: writer.transport.abort())
        self._tasks.add(task)

    async def _serve(self, reader, writer):
        upstream = None
        with suppress(OSError):
            if self.target:
                responses, upstream = await asyncio.open_connection(*parse_address(self.target))
                self._tasks.add(asyncio.create_task(self._return(responses, writer)))
            try:
                while data := await reader.read(2**16):
                    self.received += data
                    if upstream and not self.is_frozen:
                        upstream.write(data)
                    elif self.response and not self.is_frozen:
                        writer.write(self.response)
            finally:
                if upstream:
                    upstream.transport.abort()

    async def _return(self, responses, writer):
        with suppress(OSError):
            while data := await responses.read(2**16):
                if not self.is_frozen and not writer.is_closing():
                    writer.write(self.response or data)
        writer.close()

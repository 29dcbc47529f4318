"""Accepts the lines of a host's workers, with the permissions and limits of the HTTP socket."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from clusterconsensus.store.local import LocalStore
from clusterconsensus.store.member.line_server import LineServer
from clusterconsensus.transport.address import within_file_limit
from clusterconsensus.transport.asgi import listener
from clusterconsensus.transport.sockets import Acceptor, open_transport

_log = logging.getLogger("clusterconsensus.store")


@asynccontextmanager
async def serve_lines(store: LocalStore, path: str) -> AsyncIterator[None]:
    """Listen at a Unix socket. A worker that finds it full uses HTTP.

    Raises:
        TransportError: the socket cannot be created.
    """
    loop = asyncio.get_running_loop()
    limit = within_file_limit(listener.MAX_CONNECTIONS, 2 * listener.PART_OF_FILES)
    connections: set[asyncio.Task[None]] = set()

    async def serve(accepted: socket.socket) -> None:
        lost = asyncio.Event()
        server = LineServer(store.participant, store.state, lost.set)
        try:
            transport = await open_transport(loop.connect_accepted_socket, server, accepted)
        except OSError:
            accepted.close()
            return
        try:
            await lost.wait()
        finally:
            transport.abort()
            await lost.wait()

    def on_accepted(accepted: socket.socket) -> None:
        if len(connections) >= limit:
            accepted.close()
            return
        task = loop.create_task(serve(accepted), name="store line")
        connections.add(task)
        task.add_done_callback(connections.discard)

    acceptor = Acceptor(
        listener.listen_unix(path),
        on_accepted,
        lambda error: _log.warning("failed to accept a connection at %s: %s", path, error),
        lambda: listener.ACCEPT_BATCH,
    )
    try:
        yield
    finally:
        acceptor.close()
        await asyncio.sleep(0)  # a task owns its socket only once it runs
        for task in connections:
            task.cancel()
        await asyncio.gather(*connections, return_exceptions=True)

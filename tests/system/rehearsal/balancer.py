"""A load balancer on a test host of its own. Its event loop runs in a thread."""

import asyncio
import contextlib
import json
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Coroutine
from typing import Any

from tests.system.rehearsal.commands import StepError, wait_until
from tests.system.rehearsal.plan import PATIENCE_SECONDS, Plan

AVOID_SECONDS = 10.0
"""How long a server that did not accept a connection is tried last."""
CONNECT_ROUNDS = 2
"""A delayed link drops packets when it is busy, and the kernel repeats a SYN only after 1 s."""


class NotSentError(StepError):
    """No server has received the request."""


class Balancer:
    """Sends requests to its servers in turn. It never repeats a request that it has sent.

    Arguments:
        holder: A process in the network namespace of the balancer's host.
    """

    def __init__(self, holder: int, plan: Plan) -> None:
        self._silence = plan.silence_seconds
        self._servers: list[str] = []
        self._avoided_until: dict[str, float] = {}
        self._open: Counter[str] = Counter()
        self._turn = 0
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self.run(_enter_namespace(holder))

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine on the balancer's host, and wait for its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def add(self, server: str) -> None:
        """Wait for a server's health check, and then send it requests."""
        wait_until(f"{server} is ready", lambda: self.run(self.ask(server, "/ready")))
        self._avoided_until.pop(server, None)
        self._servers = [*self._servers, server]

    def drain(self, server: str) -> None:
        """Send a server no more requests, and wait for those that it has."""

        async def remove() -> None:
            self._servers = [each for each in self._servers if each != server]

        self.run(remove())
        wait_until(f"{server} has no requests", lambda: not self._open[server])

    async def request(self, path: str) -> Any:
        """Return the response of the next server that accepts a connection."""
        self._turn += 1
        first, now = self._turn % max(1, len(self._servers)), time.monotonic()
        in_turn = self._servers[first:] + self._servers[:first]
        in_turn.sort(key=lambda each: self._avoided_until.get(each, 0) > now)
        for server in CONNECT_ROUNDS * in_turn:
            if server in self._servers:
                try:
                    return await self.ask(server, path)
                except NotSentError:
                    self._avoided_until[server] = time.monotonic() + AVOID_SECONDS
        raise NotSentError("no server accepts connections")

    async def ask(self, server: str, path: str) -> Any:
        """Return a server's response, or raise ``StepError``."""
        request = f"POST {path} HTTP/1.0\r\n\r\n".encode()
        self._open[server] += 1
        try:
            with contextlib.closing(await self._connect(server)) as connection:
                async with asyncio.timeout(PATIENCE_SECONDS):
                    await self._loop.sock_sendall(connection, request)
                    response = b""
                    while part := await self._loop.sock_recv(connection, 65536):
                        response += part
        except OSError as error:
            raise StepError(f"{server}{path}: {error!r}") from None
        finally:
            self._open[server] -= 1
        head, _, body = response.partition(b"\r\n\r\n")
        if head.split()[1:2] != [b"200"] or not body.endswith(b"\n"):
            raise StepError(f"{server}{path}: {head[:12]!r} {body[:300]!r}")
        return json.loads(body)

    async def _connect(self, server: str) -> socket.socket:
        """Connect. The kernels' keep-alive probes tell a dead host from a slow application."""
        host, port = server.split(":")
        connection = socket.socket()
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, self._silence)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, self._silence)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 2000 * self._silence)
        try:
            async with asyncio.timeout(self._silence / 2):
                await self._loop.sock_connect(connection, (host, int(port)))
        except OSError as error:
            connection.close()
            raise NotSentError(f"{server}: {error!r}") from None
        return connection


async def _enter_namespace(holder: int) -> None:
    """Move the calling thread."""
    with open(f"/proc/{holder}/ns/net") as namespace:  # noqa: ASYNC230 - nothing else runs yet
        os.setns(namespace, os.CLONE_NEWNET)

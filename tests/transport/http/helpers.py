"""Shared helpers for the HTTP tests: a scripted client handler, a server and raw requests."""

import asyncio
import os
import socket
import ssl
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
from starlette.applications import Starlette

from clusterconsensus import Context
from clusterconsensus.calls import Call
from clusterconsensus.errors import ConsensusError
from clusterconsensus.state import Readable
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.asgi.client_api import client_routes
from clusterconsensus.transport.asgi.listener import Listener
from tests.harness.processes import Process
from tests.support.patience import PATIENCE

GET = b"GET /hello HTTP/1.1\r\nHost: x\r\n\r\n"


async def echo(scope: Any, receive: Any, send: Any) -> None:
    """Answers with the path and what it was sent."""
    assert scope["type"] == "http"
    body, more = b"", True
    while more:
        message = await receive()
        if message["type"] == "http.disconnect":
            return
        body += message["body"]
        more = message["more_body"]
    answer = scope["path"].encode() + body
    length = (b"content-length", b"%d" % len(answer))
    await send({"type": "http.response.start", "status": 200, "headers": [length]})
    await send({"type": "http.response.body", "body": answer})


class Scripted:
    """A client handler that records calls and returns scripted responses in order. An exception is
    raised; a function is called with the call."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)
        self.asked: list[Call] = []

    async def answer(self, call: Call, caller: str = "") -> object:
        self.asked.append(call)
        answer = self.answers.pop(0)
        if isinstance(answer, ConsensusError):
            raise answer
        if callable(answer):
            answering: Callable[[Call], Awaitable[object]] = answer
            return await answering(call)
        return answer


@asynccontextmanager
async def served(handler: Scripted, limit: int = 10_000, **options: Any) -> AsyncIterator[str]:
    """Serve a handler as the cluster ``shop``, with a body size limit; yield the address."""
    app = Starlette(routes=client_routes({"shop": handler}.get, max_body_bytes=limit))
    async with listening(app, **options) as listener:
        yield listener.address


@asynccontextmanager
async def listening(app: Any, **options: Any) -> AsyncIterator[Listener]:
    """A listener for an application, stopped in the end."""
    listener = Listener(app, "127.0.0.1:0", **options)
    await listener.start()
    try:
        yield listener
    finally:
        await listener.stop()


class Raw:
    """A raw connection that sends arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def say(self, data: bytes) -> None:
        self.writer.write(data)
        await self.writer.drain()

    async def head(self) -> str:
        """The next response's first line and headers."""
        return (await self.reader.readuntil(b"\r\n\r\n")).decode()

    async def rest(self) -> bytes:
        """Read until the connection closes."""
        with suppress(ConnectionError):
            return await self.reader.read()
        return b""


@asynccontextmanager
async def raw(address: str, context: ssl.SSLContext | None = None) -> AsyncIterator[Raw]:
    """A connection to an address."""
    reader, writer = await asyncio.open_connection(*parse_address(address), ssl=context)
    try:
        yield Raw(reader, writer)
    finally:
        writer.transport.abort()
        with suppress(ConnectionError, ssl.SSLError):
            await writer.wait_closed()


def golden() -> dict[str, str]:
    lines = (Path(__file__).parent / "golden" / "messages.txt").read_text().splitlines()
    return dict(line.split(": ", 1) for line in lines if not line.startswith("#"))


class Stock:
    """Counts."""

    def __init__(self) -> None:
        self.items: dict[str, int] = {}

    def apply(self, change: Any, context: Context) -> int:
        name, delta = change
        self.items[name] = self.items.get(name, 0) + delta
        return self.items[name]

    def query(self, question: Any) -> int:
        return self.items.get(question, 0)

    def snapshot(self) -> bytes:
        return msgspec.json.encode(self.items)

    def install(self, snapshot: Readable) -> None:
        self.items = msgspec.json.decode(snapshot.read())


@contextmanager
def running(directory: Path, port: int, *arguments: str) -> Iterator[None]:
    """A process of this Python that listens on a port."""
    options = {"cwd": directory, "env": {**os.environ, "HOME": str(directory)}}
    with Process(
        [sys.executable, *arguments], directory / "log", stdout=None, **options
    ) as process:
        deadline = time.monotonic() + PATIENCE
        while True:
            with socket.socket() as knocking:
                if knocking.connect_ex(("127.0.0.1", port)) == 0:
                    break
            said = (directory / "log").read_text()
            assert process.poll() is None, said
            assert time.monotonic() < deadline, said
            time.sleep(0.02)
        yield


async def fetch(connector, address):
    """Read a whole response through a client's connector, and return its connection."""
    with closing(await connector.get(address, "/hello")) as response:
        while await response.read():
            pass
    return response

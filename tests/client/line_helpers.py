"""A class, its members on real sockets, and a record of the routes that its clients take."""

import asyncio
import contextlib
import functools
import inspect
import itertools
import time
from collections import deque
from contextvars import ContextVar
from dataclasses import dataclass, field
from uuid import uuid4

import pytest
from pydantic import BaseModel

from clusterconsensus import Machine, Participant, Refusal, query
from clusterconsensus.client import Client
from clusterconsensus.runtime.requests.client_requests import ClientRequests
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, run
from tests.store.shared.lines import record_http
from tests.support.patience import PATIENCE, eventually, until

query_runs = []
trace_id = ContextVar("trace_id", default="")
_order_ids = itertools.count()


class SoldOut(Refusal):
    pass


@dataclass(frozen=True)
class Seat:
    row: int


@dataclass
class Order:
    id: int = field(default_factory=lambda: next(_order_ids))
    notes: deque[str] = field(default_factory=lambda: deque(maxlen=3))
    """Plain data cannot hold this default, so it is attached to the call."""


def begin_trace():
    if not trace_id.get():
        trace_id.set(uuid4().hex)
    return trace_id.get()


@dataclass
class Traced:
    id: str = field(default_factory=begin_trace)


class Patch(BaseModel):
    name: str = ""
    price: int = 0


class Shop(Machine):
    total: int = 0

    def add(self, seconds: float = 0.0) -> int:
        if seconds:
            time.sleep(seconds)
        self.total += 1
        return self.total

    def describe(self, key: int) -> tuple[int, int, int, int]:
        return key, self.context.position, self.context.session, self.context.token

    def refuse(self, key: str) -> None:
        raise SoldOut(key)

    def crash(self, key: str) -> None:
        raise KeyError(key)

    def echo(self, data: bytes, times: int = 1) -> bytes:
        return data * times

    def seats(self) -> dict[Seat, int]:
        return {Seat(1): 2}

    def order(self, order: Order) -> int:
        return order.id

    def patch(self, patch: Patch) -> list[str]:
        return sorted(patch.model_fields_set)

    def trace(self, traced: Traced) -> str:
        return traced.id

    @query
    def current_trace(self) -> str:
        return trace_id.get()

    @query
    def sum(self) -> int:
        return self.total

    @query
    def given(self, patch: Patch) -> list[str]:
        return sorted(patch.model_fields_set)

    @query
    def blob(self, size: int) -> bytes:
        return bytes(size)

    @query
    def padded(self, patch: Patch, size: int) -> bytes:
        return bytes(size)

    @query
    def ponder(self, seconds: float) -> None:
        query_runs.append(seconds)
        time.sleep(seconds)

    @query
    def study(self, error: str) -> int:
        query_runs.append(error)
        raise {"refusal": SoldOut, "bug": KeyError}[error](error)


class Shops:
    """The members of one cluster. ``http`` and ``groups`` record requests and relayed groups."""

    def __init__(self, stack, folder, monkeypatch):
        self.stack = stack
        self.folder = folder
        self.monkeypatch = monkeypatch
        self.ports = stack.enter_context(Ports())
        self.members = []
        """The master is the first."""
        self.http = record_http(monkeypatch)
        self.groups = []
        submit_group = ClientRequests.submit_group

        def recording(relay, session, first, requests, *rest):
            self.groups.append(len(requests))
            submit_group(relay, session, first, requests, *rest)

        monkeypatch.setattr(ClientRequests, "submit_group", recording)

    async def start(self, names="a", settings=STEADY, tls=None):
        addresses = {name: self.ports.take() for name in names}
        for name, address in addresses.items():
            member = Participant(
                cluster="shop",
                member=name,
                members=addresses,
                state=Shop(),
                directory=self.folder / name,
                transport=HttpTransport(address, tls=tls),
                settings=settings,
            )
            self.members.append(await self.stack.enter_async_context(member))
        await until(lambda: any(each.is_master for each in self.members))
        self.members.sort(key=lambda each: not each.is_master)
        return self.members[-1]

    async def client(self, *addresses, **options):
        """Return a client with a line. By default it calls the last member."""
        addresses = addresses or [self.members[-1].member.address]
        client = Client(addresses, "shop", timeout=PATIENCE, **options)
        await self.stack.enter_async_context(client)
        await self.wait_for_line(lambda: client.call(Shop.describe, 0))
        return client

    async def wait_for_line(self, call):
        async def is_direct():
            self.http.clear()
            await call()
            return not self.http

        for _ in range(8):
            await call()
        await eventually(is_direct)
        self.groups.clear()

    async def relay(self, edit=lambda data: data):
        """Return a TCP relay to the last member."""
        relay = Relay(self.members[-1].member.address, edit)
        server = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
        relay.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        self.stack.push_async_callback(relay.close, server)
        return relay


class Relay:
    """``edit`` may change what clients send. Responses pass only while ``is_open`` is set."""

    def __init__(self, target, edit):
        self.target = target
        self.edit = edit
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.connections = 0
        self.writers = []
        self.tasks = []

    async def serve(self, reader, writer):
        async def copy(source, sink, is_response):
            with contextlib.suppress(OSError), contextlib.closing(sink):
                while data := await source.read(65536):
                    if is_response:
                        await self.is_open.wait()
                    sink.write(data if is_response else self.edit(data))

        self.connections += 1
        self.tasks.append(asyncio.current_task())
        with contextlib.suppress(OSError), contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection(*self.target.split(":"))
            self.writers += [writer, far_writer]
            await asyncio.gather(copy(reader, far_writer, False), copy(far_reader, writer, True))

    def cut(self):
        for writer in self.writers:
            writer.transport.abort()
        self.is_open.set()

    async def close(self, server):
        server.close()
        self.cut()
        await asyncio.gather(*self.tasks)


def with_shops(test):
    """Run an async test whose first parameter is a ``Shops``."""

    @functools.wraps(test)
    def wrapper(tmp_path, **others):
        async def main():
            with pytest.MonkeyPatch.context() as monkeypatch:
                async with contextlib.AsyncExitStack() as stack:
                    await test(Shops(stack, tmp_path, monkeypatch), **others)

        run(main())

    first, *others = inspect.signature(test).parameters.values()
    wrapper.__signature__ = inspect.Signature([first.replace(name="tmp_path"), *others])
    return wrapper

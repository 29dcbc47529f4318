"""One member of a clusterconsensus cluster, as a child process."""

import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from pathlib import Path

import msgspec

from bench.engine.cluster.run import SECURED, TRANSPORTS, Status
from bench.support.processes import Command, die_with_parent, encode_failure, encode_result
from bench.support.workload import VALUE, Load, closed_loop, key_of
from clusterconsensus import ConsensusError, Context, Member, Participant, Tls, Transport
from clusterconsensus.state import Readable

PROBE_SECONDS = 0.005
"""The interval between writes during a failover, and so the resolution of that measurement."""


def make_transport(name: str, address: str, directory: Path) -> Transport:
    """Create a transport named in ``ours.TRANSPORTS``, with certificates from ``directory``."""
    module, _, kind = TRANSPORTS[name].partition(":")
    make: Callable[..., Transport] = getattr(import_module(module), kind)
    if not name.endswith(SECURED):
        return make(address)
    tls = Tls(
        certificate=directory / "members.pem",
        key=directory / "members.key",
        authority=directory / "authority.pem",
    )
    return make(address, tls=tls)


class Image(msgspec.Struct):
    """The content of a snapshot."""

    items: dict[str, bytes]
    applied: int
    sequence: int


class Store:
    """A replicated dict that counts the changes applied to it."""

    def __init__(self) -> None:
        self.items: dict[str, bytes] = {}
        self.applied = 0
        self.sequence = 0

    def apply(self, change: tuple[str, bytes], context: Context) -> None:
        key, value = change
        self.items[key] = value
        self.applied += 1
        self.sequence = context.sequence

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode(Image(self.items, self.applied, self.sequence))

    def install(self, snapshot: Readable) -> None:
        image = msgspec.msgpack.decode(snapshot.read(), type=Image)
        self.items, self.applied, self.sequence = image.items, image.applied, image.sequence


class Host:
    """A participant controlled by the benchmark."""

    def __init__(self, member: Member, directory: str, transport: str = "tcp") -> None:
        self.store = Store()
        self.participant = Participant(
            cluster="bench",
            member=member,
            state=self.store,
            directory=directory,
            transport=make_transport(transport, member.address, Path(directory).parent),
        )
        self._prober: asyncio.Task[None] | None = None
        self._writes: set[asyncio.Task[None]] = set()
        self._acknowledged: list[tuple[float, float]] = []
        self._news = asyncio.Event()

    async def put(self, number: int) -> None:
        await self.participant.submit((key_of(number), VALUE))

    async def get(self, number: int) -> None:
        await self.participant.read(lambda store: store.items.get(key_of(number)))

    async def handle(self, command: Command) -> object:
        """Execute a command."""
        match command.do:
            case "start":
                await self.participant.start()
            case "init":
                await self.participant.init_master()
            case "add":
                address = f"127.0.0.1:{command.ports[0]}"
                await self.participant.add_participant(Member(id=command.path, address=address))
            case "status":
                return Status(
                    self.participant.is_master,
                    self.participant.has_master,
                    self.store.applied,
                    self.store.sequence,
                )
            case "bytes sent":
                return self.participant.status().transport["bytes_sent"]
            case "fill":
                return await closed_loop(
                    self.put, outstanding=command.outstanding, count=command.count
                )
            case "submit":
                return await closed_loop(
                    self.put, outstanding=command.outstanding, seconds=command.seconds
                )
            case "read":
                return await closed_loop(
                    self.get, outstanding=command.outstanding, seconds=command.seconds
                )
            case "entries":
                return await self.grow_log(command.count, command.seconds)
            case "probe":
                self._acknowledged.clear()
                self._prober = asyncio.create_task(self.probe())
            case "first since":
                return await asyncio.wait_for(self.first_since(command.seconds), 25)
            case _:
                raise ValueError(command.do)
        return None

    async def grow_log(self, entries: int, seconds: float) -> Load:
        """Submit one change at a time, so that each gets its own log entry."""
        target = self.store.sequence + entries
        deadline = time.monotonic() + seconds
        begin = time.perf_counter()
        latencies: list[float] = []
        while self.store.sequence < target and time.monotonic() < deadline:
            started = time.perf_counter()
            await self.put(len(latencies))
            latencies.append(time.perf_counter() - started)
        return Load.of(latencies, time.perf_counter() - begin)

    async def probe(self) -> None:
        """Start a write every few milliseconds, without waiting for earlier ones."""
        number = 0
        while True:
            write = asyncio.create_task(self.probe_once(number))
            self._writes.add(write)
            write.add_done_callback(self._writes.discard)
            number += 1
            await asyncio.sleep(PROBE_SECONDS)

    async def probe_once(self, number: int) -> None:
        started = time.monotonic()
        try:
            await self.put(number)
        except ConsensusError:
            return  # the next one tries again
        self._acknowledged.append((started, time.monotonic()))
        self._news.set()

    async def first_since(self, moment: float) -> float:
        """Return when the first write begun after ``moment`` was acknowledged; stop probing."""
        while True:
            ends = [end for started, end in self._acknowledged if started >= moment]
            if ends:
                break
            self._news.clear()
            await self._news.wait()
        if self._prober is not None:
            self._prober.cancel()
        return min(ends)


async def serve(handle: Callable[[Command], Awaitable[object]]) -> None:
    """Execute commands from standard input in order, until it closes."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        try:
            reply = encode_result(await handle(msgspec.json.decode(line, type=Command)))
        except Exception as error:
            reply = encode_failure(error)
        os.write(1, reply)


async def run() -> None:
    directory, member_id, address, transport = sys.argv[2:]
    host = Host(Member(id=member_id, address=address), directory, transport)
    await serve(host.handle)
    await host.participant.aclose()


def main() -> None:
    """Run the child. Its arguments are ``PARENT DIRECTORY ID ADDRESS TRANSPORT``."""
    die_with_parent()
    asyncio.run(run())


if __name__ == "__main__":
    main()

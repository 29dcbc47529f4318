"""An application process. Each public method of ``Application`` is a command.

Times are from ``time.monotonic``, which is the same clock in all processes of a host.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from time import monotonic

from bench.compare.etcd import leads
from bench.compare.store.backends import GrpcBackend, StoreBackend
from bench.engine.cluster.child import serve
from bench.support.processes import BenchError, Command, die_with_parent
from bench.support.workload import KEYS, VALUE, Load, closed_loop, key_of
from clusterconsensus.store import Queue, Store, StoreClient

KEYS_PER_TRANSACTION = 125
"""etcd accepts at most 128 operations in a transaction."""
ARRIVAL_SECONDS = 0.03
"""The interval at which the waiters of one process join a lock's queue."""

type Interval = tuple[float, float]


class Application:
    """The workloads that one process runs against its member."""

    def __init__(self, backend: GrpcBackend | StoreBackend, is_leader: Callable[[], bool]) -> None:
        self._backend = backend
        self._is_leader = is_leader

    async def leads(self, command: Command) -> bool:
        """Wait until the member accepts writes, and return whether it is the leader."""
        await self._backend.put(b"ready", b"yes")
        return self._is_leader()

    # -- keys

    async def put(self, command: Command) -> Load:
        """Put keys in a closed loop."""
        return await _repeat(command, lambda n: self._backend.put(key_of(n).encode(), VALUE))

    async def fill(self, command: Command) -> None:
        """Write the keys that ``scan`` reads."""
        keys = [b"scan/%05d" % number for number in range(KEYS)]
        for start in range(0, KEYS, KEYS_PER_TRANSACTION):
            await self._backend.put_all(keys[start : start + KEYS_PER_TRANSACTION], VALUE)

    async def scan(self, command: Command) -> Load:
        """Read the entire range in a closed loop."""

        async def read(_: int) -> None:
            if await self._backend.values(b"scan/") != [VALUE] * KEYS:
                raise BenchError("the range returned wrong values")

        return await _repeat(command, read)

    async def publish(self, command: Command) -> None:
        """Put the current time at regular intervals."""
        await _send_times(command, lambda value: self._backend.put(b"watched", value))

    async def observe(self, command: Command) -> list[float]:
        """Return the delay with which each published time arrives."""
        async with aclosing(self._backend.watch(b"watched")) as values:
            return [_age(await anext(values)) for _ in range(command.count)]

    # -- locks

    async def lock(self, command: Command) -> Load:
        """Acquire and release an uncontended lock in a closed loop."""
        return await _repeat(command, lambda _: self._hold(0.0))

    async def contend(self, command: Command) -> list[Interval]:
        """Acquire the lock repeatedly from several tasks, and return when it was held."""
        holds = []

        async def contender() -> None:
            while monotonic() < command.at:
                holds.append(await self._hold(0.0))

        await asyncio.gather(*(contender() for _ in range(command.outstanding)))
        return holds

    async def wait_in_line(self, command: Command) -> list[Interval]:
        """Acquire the lock once in each task. The first holder keeps it until ``command.at``."""
        await asyncio.sleep(ARRIVAL_SECONDS * command.count / 3)  # interleaves the processes
        waiters = []
        for _ in range(command.outstanding):
            waiters.append(asyncio.create_task(self._hold(command.at)))
            await asyncio.sleep(ARRIVAL_SECONDS)
        return await asyncio.gather(*waiters)

    async def _hold(self, until: float) -> Interval:
        async with self._backend.lock(b"bench"):
            acquired = monotonic()
            await asyncio.sleep(until - acquired)
            return acquired, monotonic()

    # -- queues

    def _queue(self, command: Command) -> Queue:
        assert isinstance(self._backend, StoreBackend)
        return self._backend.store.queue(command.path)

    async def take(self, command: Command) -> Load:
        """Fill a queue, then take and acknowledge one entry at a time."""
        queue = self._queue(command)
        await asyncio.gather(*(queue.put(VALUE) for _ in range(command.count)))

        async def take_one(_: int) -> None:
            async with queue.take():
                pass

        return await closed_loop(
            take_one, outstanding=1, count=command.count, seconds=command.seconds
        )

    async def produce(self, command: Command) -> None:
        """Enqueue the current time at regular intervals."""
        await _send_times(command, self._queue(command).put)

    async def consume(self, command: Command) -> list[float]:
        """Run consumers until ``command.at``; return each entry's time from put to completion."""
        queue, delays = self._queue(command), []

        async def consumer() -> None:
            while True:
                async with queue.take() as entry:
                    sent = entry.value
                delays.append(_age(sent))

        with suppress(TimeoutError):
            async with asyncio.timeout(command.at - monotonic()), asyncio.TaskGroup() as group:
                for _ in range(command.outstanding):
                    group.create_task(consumer())
        return delays


async def _repeat(command: Command, operation: Callable[[int], Awaitable[object]]) -> Load:
    """Measure a closed loop after a short warm-up."""
    await closed_loop(operation, outstanding=command.outstanding, seconds=command.seconds / 10)
    return await closed_loop(operation, outstanding=command.outstanding, seconds=command.seconds)


async def _send_times(command: Command, send: Callable[[bytes], Awaitable[object]]) -> None:
    for number in range(command.count):
        await asyncio.sleep(command.at + number * command.seconds - monotonic())
        await send(b"%100.9f" % monotonic())


def _age(sent: bytes) -> float:
    return monotonic() - float(sent)


async def _connect(arguments: list[str]) -> Application:
    match arguments:
        case ["grpc", port]:
            return Application(GrpcBackend(f"127.0.0.1:{port}"), lambda: leads(int(port)))
        case ["client", port, client_port]:
            client = StoreClient(f"127.0.0.1:{client_port}")
            await client.start()
            return Application(StoreBackend(client), lambda: leads(int(port)))
        case ["embedded", name, directory, *addresses]:
            store = Store(
                name, members=dict(zip("abc", addresses, strict=True)), directory=directory
            )
            await store.start()
            return Application(StoreBackend(store), lambda: store.participant.is_master)
    raise BenchError(f"invalid arguments: {arguments}")


async def _main() -> None:
    application = await _connect(sys.argv[2:])
    await serve(lambda command: getattr(application, command.do)(command))


if __name__ == "__main__":
    die_with_parent()
    asyncio.run(_main())

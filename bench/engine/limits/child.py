"""The child process of ``limits``: minimal implementations of each measured operation."""

import asyncio
import os
import selectors
import socket
import struct
import sys
import threading
import time

from bench.support.processes import Command, die_with_parent, serve_blocking

BLOCK_BYTES = 256
CHANGE_BYTES = 100
COUNT = struct.Struct("<Q")
FILE_BYTES = 1 << 29
"""The preallocated file size, which exceeds what a bare quorum writes in one run."""


def fdatasync_seconds(path: str, count: int, *, written_ahead: bool) -> list[float]:
    """Return the durations of ``count`` synced writes of 256 bytes.

    With ``written_ahead`` they overwrite existing blocks, which is the cheapest durable write.
    Otherwise they append, so the file system must also persist the new length.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        if written_ahead:
            os.write(descriptor, bytes(BLOCK_BYTES * count))
        os.fsync(descriptor)
        block = b"\xa5" * BLOCK_BYTES
        taken = []
        for number in range(count):
            started = time.perf_counter()
            os.pwrite(descriptor, block, number * BLOCK_BYTES)
            os.fdatasync(descriptor)
            taken.append(time.perf_counter() - started)
        return taken
    finally:
        os.close(descriptor)
        os.unlink(path)


def listen() -> socket.socket:
    """Return a socket that listens on a free loopback port."""
    return socket.create_server(("127.0.0.1", 0))


def connect(port: int) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port), timeout=10)
    connection.settimeout(None)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def receive_exactly(connection: socket.socket, size: int) -> bool:
    while size:
        data = connection.recv(size)
        if not data:
            return False
        size -= len(data)
    return True


def echo(server: socket.socket) -> None:
    """Send every block of 256 bytes back, until the other side closes."""
    with server, server.accept()[0] as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        block = bytes(BLOCK_BYTES)
        while receive_exactly(connection, BLOCK_BYTES):
            connection.sendall(block)


def round_trip_seconds(port: int, count: int) -> list[float]:
    """Return the durations of ``count`` sequential, blocking round trips of 256 bytes."""
    block = bytes(BLOCK_BYTES)
    taken = []
    with connect(port) as connection:
        for _ in range(count):
            started = time.perf_counter()
            connection.sendall(block)
            receive_exactly(connection, BLOCK_BYTES)
            taken.append(time.perf_counter() - started)
    return taken


def append(connection: socket.socket, path: str) -> None:
    """Act as a member of a bare quorum: append and sync data, and acknowledge the durable size."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, FILE_BYTES)
        os.fsync(descriptor)
        durable = 0
        connection.sendall(COUNT.pack(0))  # ready
        while data := connection.recv(1 << 20):
            os.pwrite(descriptor, data, durable % (FILE_BYTES - len(data)))
            os.fdatasync(descriptor)
            durable += len(data)
            connection.sendall(COUNT.pack(durable))
    finally:
        connection.close()
        os.close(descriptor)
        os.unlink(path)


def accept_and_append(server: socket.socket, path: str) -> None:
    with server:
        connection = server.accept()[0]
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    append(connection, path)


def quorum_changes_per_second(
    ports: list[int], path: str, changes: int, window_batches: int, seconds: float
) -> float:
    """Replicate batches of ``changes`` to three files in three processes, and return the rate.

    A change counts once it is durable in two files. There are no ballots, checks, log, state or
    waiting callers. Up to ``window_batches`` batches are in flight.
    """
    own, other = socket.socketpair()
    writer = threading.Thread(target=append, args=(other, path), daemon=True)
    writer.start()
    members = [own, *(connect(port) for port in ports)]
    for member in members:
        member.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
        receive_exactly(member, COUNT.size)
        member.setblocking(False)
    durable = dict.fromkeys(members, 0)
    partial = dict.fromkeys(members, b"")
    batch = bytes(CHANGE_BYTES * changes)
    window_bytes = window_batches * len(batch)
    with selectors.DefaultSelector() as selector:
        for member in members:
            selector.register(member, selectors.EVENT_READ, member)
        sent = committed = 0
        begin = time.perf_counter()
        while (elapsed := time.perf_counter() - begin) < seconds:
            while sent - committed + len(batch) <= window_bytes:
                for member in members:
                    member.setblocking(True)
                    member.sendall(batch)
                    member.setblocking(False)
                sent += len(batch)
            for key, _ in selector.select(1.0):
                member = key.data
                data = partial[member] + member.recv(1 << 16)
                whole = len(data) // COUNT.size * COUNT.size
                if whole:
                    durable[member] = COUNT.unpack_from(data, whole - COUNT.size)[0]
                partial[member] = data[whole:]
            committed = sorted(durable.values())[1]
    for member in members:
        member.close()
    writer.join(10)
    return committed / CHANGE_BYTES / elapsed


async def futures_per_second(waiters: int, seconds: float) -> float:
    """Return the rate at which one task can resolve futures that ``waiters`` tasks await.

    This is the minimum cost of delivering results to callers in asyncio.
    """
    loop = asyncio.get_running_loop()
    waiting: list[asyncio.Future[None]] = []
    stopping = False

    async def waiter() -> None:
        while not stopping:
            future: asyncio.Future[None] = loop.create_future()
            waiting.append(future)
            await future

    tasks = [loop.create_task(waiter()) for _ in range(waiters)]
    await asyncio.sleep(0)
    resolved = 0
    begin = time.perf_counter()
    while (elapsed := time.perf_counter() - begin) < seconds:
        batch, waiting = waiting, []
        for future in batch:
            future.set_result(None)
        resolved += len(batch)
        await asyncio.sleep(0)
    stopping = True
    for future in waiting:
        future.set_result(None)
    await asyncio.gather(*tasks)
    return resolved / elapsed


def handle(command: Command) -> object:
    """Execute a command."""
    match command.do:
        case "fdatasync written ahead":
            return fdatasync_seconds(command.path, command.count, written_ahead=True)
        case "fdatasync append":
            return fdatasync_seconds(command.path, command.count, written_ahead=False)
        case "use cores":
            os.sched_setaffinity(0, command.cores)
            return None
        case "echo":
            server = listen()
            threading.Thread(target=echo, args=(server,), daemon=True).start()
            return server.getsockname()[1]
        case "round trips":
            return round_trip_seconds(command.ports[0], command.count)
        case "append":
            server = listen()
            threading.Thread(
                target=accept_and_append, args=(server, command.path), daemon=True
            ).start()
            return server.getsockname()[1]
        case "lead":
            return quorum_changes_per_second(
                command.ports, command.path, command.count, command.outstanding, command.seconds
            )
        case "futures":
            return asyncio.run(futures_per_second(command.outstanding, command.seconds))
        case _:
            raise ValueError(command.do)


if __name__ == "__main__":
    die_with_parent()
    serve_blocking(handle)
    sys.exit(0)

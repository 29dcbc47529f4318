"""One member with a large state, as a child process.

The state uses copy-on-write to make snapshots cheap. Its keys are spread over many small dicts, and
a snapshot copies only the list of them. A later write copies the dict that it changes.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Iterable, Iterator
from zlib import crc32

import msgspec

from bench.ours_child import Host, serve
from bench.processes import Command, die_with_parent
from bench.snapshots import Taken
from bench.workload import VALUE_BYTES
from clusterconsensus import Context, Member, Participant, TcpTransport
from clusterconsensus.settings import Settings
from clusterconsensus.state import Readable

SHARDS = 4_096
FILL = b"fill "
NEVER = 1 << 40

encode = msgspec.msgpack.Encoder().encode
decode_shard = msgspec.msgpack.Decoder(dict[str, bytes]).decode


class Shards:
    """A sharded replicated dict. The initial snapshot ``fill N`` creates N keys."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Reset the state to empty."""
        self.shards: list[dict[str, bytes]] = [{} for _ in range(SHARDS)]
        self.shared = bytearray(SHARDS)
        """1 for each shard that a snapshot may still refer to."""
        self.applied = 0
        self.sequence = 0

    def apply(self, change: tuple[str, bytes], context: Context) -> None:
        key, value = change
        self.put(key, value)
        self.applied += 1
        self.sequence = context.sequence

    def put(self, key: str, value: bytes) -> None:
        index = crc32(key.encode()) % SHARDS
        if self.shared[index]:
            self.shared[index] = 0
            self.shards[index] = self.shards[index].copy()
        self.shards[index][key] = value

    def snapshot(self) -> Iterable[bytes]:
        self.shared = bytearray(b"\1") * SHARDS
        return self.pieces(self.shards.copy(), self.applied, self.sequence)

    @staticmethod
    def pieces(shards: list[dict[str, bytes]], *head: int) -> Iterator[bytes]:
        for chunk in (head, *shards):
            data = encode(chunk)
            yield len(data).to_bytes(4, "big") + data

    def install(self, snapshot: Readable) -> None:
        self.clear()
        begin = snapshot.read(4)
        if begin == FILL[:4]:
            value = bytes(VALUE_BYTES)
            for number in range(int(snapshot.read())):
                self.put(f"filled-{number:08d}", value)
            return
        head = msgspec.msgpack.decode(snapshot.read(int.from_bytes(begin, "big")))
        self.applied, self.sequence = head
        for index in range(SHARDS):
            size = int.from_bytes(snapshot.read(4), "big")
            self.shards[index] = decode_shard(snapshot.read(size))


class LargeHost(Host):
    """A participant that takes snapshots only at the benchmark's command."""

    def __init__(self, member: Member, directory: str) -> None:
        super().__init__(member, directory)
        self.store = Shards()  # type: ignore[assignment]  # counts as the other one does
        self.participant = Participant(
            cluster="bench",
            member=member,
            state=self.store,
            directory=directory,
            transport=TcpTransport(member.address),
            settings=Settings(
                snapshot_log_bytes=NEVER, snapshot_entries=NEVER, snapshot_on_close=False
            ),
        )
        self._taking: asyncio.Task[None] | None = None
        self._taken: list[tuple[float, int]] = []

    async def handle(self, command: Command) -> object:
        """Execute a command."""
        match command.do:
            case "init":
                await self.participant.init_master(FILL + str(command.count).encode())
            case "take":
                self._taken.clear()
                self._taking = asyncio.create_task(self.take())
            case "rest":
                return await self.rest()
            case _:
                return await super().handle(command)
        return None

    async def take(self) -> None:
        """Take snapshots continuously."""
        while True:
            began = time.perf_counter()
            snapshot = await self.participant.snapshot()
            self._taken.append((time.perf_counter() - began, snapshot.size_bytes))
            # A new snapshot needs a new entry, which may take a while to reach a follower.
            await asyncio.sleep(0.01)

    async def rest(self) -> Taken:
        """Stop taking snapshots, and return their statistics."""
        if self._taking is not None:
            if self._taking.done():
                self._taking.result()  # raises the task's error
            self._taking.cancel()
        new = [(seconds, size) for seconds, size in self._taken if seconds > 0.02]
        if not new:
            return Taken(0, 0.0, 0)
        seconds = sum(each for each, _ in new) / len(new)
        return Taken(len(new), seconds, max(size for _, size in new))


async def run() -> None:
    directory, member_id, address = sys.argv[2:]
    await serve(LargeHost(Member(id=member_id, address=address), directory).handle)


def main() -> None:
    """Run the child. Its arguments are ``PARENT DIRECTORY ID ADDRESS``."""
    die_with_parent()
    asyncio.run(run())


if __name__ == "__main__":
    main()

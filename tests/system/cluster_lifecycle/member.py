"""A member process that tests start, kill and pause.

It reads JSON commands from standard input and responds on standard output. It also generates load:
each *lane* submits changes one at a time and prints every acknowledgement, with the history index
that ``apply`` returned. A printed change was acknowledged, regardless of what happens to the
process later. The process also runs clients of a replicated map (``clients``).

It exits when its standard input closes, and the kernel kills it when its parent dies.
"""

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

import msgspec

from clusterconsensus import (
    ConsensusError,
    Context,
    Member,
    NotAppliedError,
    OutcomeUnknownError,
    Participant,
    ParticipantClosedError,
    SessionExpiredError,
    Settings,
    Transport,
    make_transport,
)
from clusterconsensus.settings import KIB
from clusterconsensus.state import Readable
from clusterconsensus.transport.tls import Tls
from tests.harness.processes import die_with_parent
from tests.system.cluster_lifecycle.clients import Clients, Map

SETTINGS = Settings(
    heartbeat_seconds=0.04,
    election_timeout_seconds=0.4,
    retry_seconds=0.2,
    submit_timeout_seconds=1.0,
    segment_bytes=256 * KIB,
    log_cache_bytes=64 * KIB,
)

COMPACTING = msgspec.structs.replace(
    SETTINGS,
    snapshot_entries=400,
    keep_log_entries=50,
    segment_bytes=64 * KIB,
    chunk_bytes=16 * KIB,
    scrub_bytes_per_second=16 * 1024 * KIB,
    read_timeout_seconds=20.0,
)

AGAIN_SECONDS = 0.02
"""The delay before a change is submitted again."""


class Order(msgspec.Struct, kw_only=True):
    """The command line options of a member process."""

    id: str
    address: str
    directory: str
    members: dict[str, str] | None = None
    """The list of members that it is given, if it is given one."""
    life: int
    """The number of this incarnation."""
    parent: int
    lanes: int = 3
    clients: str = ""
    """The file in which clients record their calls and results."""
    pause_seconds: float
    """Between two changes of one lane, and about as long between two calls of a client."""
    reads_locally: bool = False
    """See ``Clients``."""
    compacts: bool = False
    """Whether to take snapshots often and compact the log aggressively."""
    transport: str = "tcp"
    """The name of its transport."""
    options: dict[str, Any] = {}
    """Additional transport options; ``tls`` is a directory with the three files."""


class Command(msgspec.Struct, kw_only=True):
    """One line of input."""

    do: str
    number: int
    id: str = ""
    address: str = ""
    path: str = ""


class History:
    """A state that keeps everything until it is told to forget it: a change is ``[lane, number]``,
    or one of the map, or ``["forget"]``."""

    def __init__(self) -> None:
        self.changes: list[list[Any]] = []
        self.map = Map()

    def apply(self, change: list[Any], context: Context) -> Any:
        if change == ["forget"]:
            self.changes, self.map = [], Map()
            return 0
        self.changes.append(change)
        return len(self.changes) if len(change) == 2 else self.map.apply(change)

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode((self.changes, self.map.values))

    def install(self, snapshot: Readable) -> None:
        self.changes, self.map.values = msgspec.msgpack.decode(snapshot.read())


def say(**content: object) -> None:
    """Print a line immediately, in one write."""
    os.write(1, msgspec.json.encode(content) + b"\n")


class Writer:
    """The lanes of one process."""

    def __init__(self, participant: Participant[History], order: Order) -> None:
        self._participant = participant
        self._pause_seconds = order.pause_seconds
        self._lanes = [f"{order.id}.{order.life}.{lane}" for lane in range(order.lanes)]
        self._tasks: list[asyncio.Task[None]] = []
        self._stop = False

    def start(self) -> None:
        self._stop = False
        self._tasks = [asyncio.ensure_future(self._write(lane)) for lane in self._lanes]

    async def stop(self) -> None:
        """Let every lane finish its current change."""
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def _write(self, lane: str) -> None:
        number = 0
        while not self._stop:
            number += 1
            place = await self._submit([lane, number])
            say(lane=lane, number=number, place=place)
            await asyncio.sleep(self._pause_seconds)

    async def _submit(self, change: list[Any]) -> int:
        """Retry until there is an outcome. Position 0 means that it can no longer be determined."""
        unknown: OutcomeUnknownError | None = None
        while True:
            try:
                if unknown is None:
                    return int(await self._participant.submit(change))
                return int(await self._participant.retry(unknown))
            except SessionExpiredError:
                return 0
            except OutcomeUnknownError as error:
                unknown = error
                await asyncio.sleep(AGAIN_SECONDS)  # one that has stopped says so at once
            except ParticipantClosedError:
                return 0
            except NotAppliedError:
                await asyncio.sleep(AGAIN_SECONDS)


def transport_of(order: Order) -> Transport:
    """Create the member's configured transport."""
    options = dict(order.options)
    if "tls" in options:
        place = Path(options["tls"])
        options["tls"] = Tls(
            certificate=place / "certificate.pem",
            key=place / "key.pem",
            authority=place / "authority.pem",
        )
    return make_transport(order.transport, order.address, **options)


async def main(order: Order) -> None:
    participant = Participant(
        cluster="shop",
        member=Member(order.id, order.address),
        members=order.members,
        state=History(),
        directory=order.directory,
        transport=transport_of(order),
        settings=COMPACTING if order.compacts else SETTINGS,
    )
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async with participant:
        writer = Writer(participant, order)
        clients = Clients(
            participant,
            f"{order.id}.{order.life}",
            order.clients,
            order.pause_seconds,
            reads_locally=order.reads_locally,
        )
        say(ready=True)
        while line := await reader.readline():
            command = msgspec.json.decode(line, type=Command)
            try:
                found = await obey(command, participant, writer, clients)
            except ConsensusError as error:
                found = {"error": f"{error.code}: {error}"}
            say(answer=command.number, **found)


def dump(path: str, state: History) -> None:
    Path(path).write_bytes(msgspec.json.encode(state.changes))


async def obey(
    command: Command, participant: Participant[History], writer: Writer, clients: Clients
) -> dict[str, object]:
    """Do what a line asks for."""
    if command.do == "found":
        await participant.init_master()
    elif command.do == "add":
        await participant.add_participant(Member(command.id, command.address))
    elif command.do == "remove":
        await participant.remove_participant(command.id)
    elif command.do == "replace":
        await participant.replace_participant(Member(command.id, command.address))
    elif command.do == "demote":
        await participant.demote_participant(command.id)
    elif command.do == "promote":
        await participant.promote_participant(command.id)
    elif command.do == "transfer":
        await participant.transfer_master(command.id or None)
    elif command.do == "forget":
        await participant.submit(["forget"])
    elif command.do == "ping":
        await participant.ping_master()
    elif command.do == "snapshot":
        await participant.snapshot()
    elif command.do == "write":
        writer.start()
        clients.start()
    elif command.do == "rest":
        await asyncio.gather(writer.stop(), clients.stop())
    elif command.do == "dump":
        dump(command.path, participant.state)
    elif command.do == "status":
        status = participant.status()
        return {
            "role": status.role.value,
            "master": "" if status.master is None else status.master.id,
            "last": status.last_sequence,
            "applied": status.applied_sequence,
            "checksum": status.checksum,
            "diverged": status.diverged,
            "recovering": status.recovering,
            "disk_full": status.disk_full,
            "snapshots": status.snapshots["taken"],
            "first": status.first_sequence,
        }
    return {}


if __name__ == "__main__":
    given = msgspec.json.decode(sys.argv[1], type=Order)
    die_with_parent(given.parent)
    asyncio.run(main(given))

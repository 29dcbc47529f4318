"""A member process that tests start, kill and pause.

It reads JSON commands from standard input and responds on standard output. It also generates load:
each *lane* submits changes one at a time and prints every acknowledgement, with the history index
that ``apply`` returned. A printed change was acknowledged, regardless of what happens to the
process later. The process also runs clients of a replicated map (``clients``).

It exits when its standard input closes, and the kernel kills it when its parent dies.
"""

import asyncio
import importlib
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from clusterconsensus import (
    ConsensusError,
    Context,
    Machine,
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
from tests.system.cluster_lifecycle.clients import Clients, Map, submitter
lazy from tests.participant.helpers import Cuts, CuttableTransport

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

PART_BYTES = 16 * KIB
"""The size of the parts of a class's large records."""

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
    program: str = ""
    """The file with a class to replicate instead of ``History``; see ``stamped_history``."""
    is_cuttable: bool = False
    """Whether the command ``cut`` can make it lose its messages to another member."""


class Command(msgspec.Struct, kw_only=True):
    """One line of input."""

    do: str
    number: int
    id: str = ""
    address: str = ""
    path: str = ""
    seconds: str = ""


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
        self._send = submitter(participant)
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
            result = await self._submit([lane, number])
            place, stamp = (result, "") if isinstance(result, int) else result
            say(lane=lane, number=number, place=place, stamp=stamp)
            await asyncio.sleep(self._pause_seconds)

    async def _submit(self, change: list[Any]) -> Any:
        """Retry until there is an outcome. Position 0 means that it can no longer be determined."""
        unknown: OutcomeUnknownError | None = None
        while True:
            try:
                if unknown is None:
                    return await self._send(change)
                return await self._participant.retry(unknown)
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


def class_in(path: Path) -> type[Machine]:
    """Import the class ``History`` from a file."""
    sys.path.append(str(path.parent))
    return importlib.import_module(path.stem).History


async def main(order: Order) -> None:
    settings = COMPACTING if order.compacts else SETTINGS
    if order.program:
        settings = msgspec.structs.replace(settings, max_batch_bytes=PART_BYTES)
    transport = transport_of(order)
    cuts = Cuts() if order.is_cuttable else None
    participant = Participant(
        cluster="shop",
        member=Member(order.id, order.address),
        members=order.members,
        state=class_in(Path(order.program))() if order.program else History(),
        directory=order.directory,
        transport=CuttableTransport(cuts, order.id, transport) if cuts else transport,
        settings=settings,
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
                found = await obey(command, participant, writer, clients, cuts)
            except ConsensusError as error:
                found = {"error": f"{error.code}: {error}"}
            say(answer=command.number, **found)


def dump(path: str, state: Any) -> dict[str, object]:
    """Write the changes to a file, and return the stamps of a class."""
    is_class = isinstance(state, Machine)
    changes = [list(each) for each in state.changes.values()] if is_class else state.changes
    Path(path).write_bytes(msgspec.json.encode(changes))
    return {"stamps": list(state.stamps.items())} if is_class else {}


async def obey(
    command: Command,
    participant: Participant[History],
    writer: Writer,
    clients: Clients,
    cuts: Cuts | None,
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
    elif command.do == "enter":
        submit = submitter(participant)
        return {"result": await submit([command.id, 1], timeout=float(command.seconds))}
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
        return await participant.read(partial(dump, command.path), consistency="local")
    elif command.do == "cut":
        cuts.cut(participant.member.id, command.id)
    elif command.do == "heal":
        cuts.heal()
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

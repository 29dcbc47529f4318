"""Data directories to back up and restore."""

import msgspec

from clusterconsensus.consensus.effects import Persist
from clusterconsensus.consensus.log import encode_configuration
from clusterconsensus.consensus.types import (
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    Position,
    Seat,
    Standing,
)
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.identity import open_directory
from clusterconsensus.storage.snapshot_format import SnapshotHead
from clusterconsensus.storage.snapshot_store import SnapshotStore
from tests.storage import model
from tests.storage.model import DISK, PATH, ballot, open_journal

SESSIONS = [b"one", b"two"]
STATE = b"the state" * 100


def configuration(seq: int, *names: str, removed: tuple[str, ...] = ()) -> Entry:
    seats = tuple(Seat(name, DISK, f"{name}:1", Standing.VOTER) for name in names)
    held = Configuration(seats, seq - 1, None, tuple(Incarnation(name) for name in removed))
    return model.entry(seq, 1, encode_configuration(held), EntryKind.CONFIG)


def snapshot(
    files: Disk, seq: int, instance: int = 1, path: str = PATH, configuration_seq: int = 1
) -> None:
    """Take a snapshot as the member would; its voters are a, b and c."""
    store = SnapshotStore(files, path)
    store.open()
    head = SnapshotHead(
        cluster="shop",
        cluster_id="c1",
        member_id="a",
        position=Position(ballot(instance), seq),
        configuration_seq=configuration_seq,
        configuration=msgspec.msgpack.decode(
            configuration(1, "a", "b", "c").payload, type=Configuration
        ),
        time=1000.0 + seq,
        checksum=99,
        level=2,
    )
    store.write(head, SESSIONS, STATE)


def made(
    *, snapshots: tuple[int, ...] = (), last: int = 12, commit: int = 10, running: bool = False
) -> Disk:
    """Create a member's directory with entries 1 to ``last``, committed up to ``commit``."""
    files = Disk()
    files.make_directory("/var")
    files.sync_directory("/")
    directory = open_directory(files, PATH, "shop", "a", DISK)
    journal = open_journal(files)
    directory.found("c1")
    first = configuration(1, "a", "b", "c", removed=("old@d0",))
    journal.append([Persist(1, ballot(1), None, (first, *model.entries(2, 5)), 6)])
    for seq in snapshots:
        snapshot(files, seq)
    journal.append([Persist(2, None, None, model.entries(7, last - 6), commit)])
    if not running:
        files.after_process_crash()
    return files

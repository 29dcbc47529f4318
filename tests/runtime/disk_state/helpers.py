"""Members with a ``Ledger``, on real directories."""

from contextlib import asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from clusterconsensus.runtime.disk_state import bookmark as bookmarks
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import RealFiles
from tests.participant.helpers import STEADY, cluster
from tests.runtime.disk_state.states import Ledger

AMOUNTS = [100, 20, 3]


def driver_of(participant):
    return participant.client_access.driver()


def memory_of(participant):
    """Return the replicated data other than the state."""
    applier = driver_of(participant).parts.applier
    rest = applier.time, applier.level, applier.tokens, applier.version
    return applier.applied, applier.checksum, applier.sessions.export(), *rest


def has_resumed(participant):
    return not {"install", "apply"} & set(participant.state.calls)


def snapshots_in(directory):
    return sorted(Path(directory).glob("snapshot-*.snap"))


def read_bookmark(directory):
    return records.read(RealFiles(), f"{directory}/bookmark", bookmarks.Labelled)[1]


def edit_bookmark(directory, head=None, **fields):
    """Write an intact bookmark that differs from the member's in some fields."""
    bookmark = read_bookmark(directory)
    bookmark = replace(bookmark, head=replace(bookmark.head, **head or {}), **fields)
    bookmarks.write(RealFiles(), str(directory), bookmark)


async def form(members, names, make_state=Ledger):
    for name in names:
        await members.start(name, state=make_state())
    await members[names[0]].init_master()
    for name in names[1:]:
        await members[names[0]].add_participant(members.member(name))


@asynccontextmanager
async def running(tmp_path, names="a", make_state=Ledger, **options):
    """A cluster with ``AMOUNTS``. Its first member has a snapshot that lacks the last of them."""
    # On a busy machine, a slow apply must not cause a snapshot.
    settings = replace(options.pop("settings", STEADY), snapshot_replay_seconds=1000.0)
    async with cluster(tmp_path, settings=settings, **options) as members:
        await form(members, names, make_state)
        for amount in AMOUNTS[:-1]:
            await members["a"].submit(amount)
            await members["a"].snapshot()
        await members["a"].submit(AMOUNTS[-1])
        yield members


@asynccontextmanager
async def stopped(tmp_path, **options):
    """The same with one member, after its clean stop."""
    async with running(tmp_path, **options) as members:
        await members.stop("a")
        yield members


async def rebuilds(members, caplog, reason, name="a", amounts=AMOUNTS):
    """Start a member, and check that it rebuilds its state for a reason."""
    caplog.clear()
    participant = await members.start(name, state=Ledger())
    assert await participant.read(Ledger.amounts) == amounts
    assert not has_resumed(participant)
    (message,) = (each for each in caplog.messages if "rebuilding the state" in each)
    assert reason in message
    return participant

"""From a directory to a running member, and back.

Opening takes the directory's lock, learns who it is, lets the journal recover (``restore``),
installs the newest snapshot, and applies again what is known to be chosen behind it (W7). Entries
behind that are kept in memory: whether they are chosen, the next master will say.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
from dataclasses import dataclass

from clusterconsensus.consensus import events
from clusterconsensus.consensus.restart import DurableState, known_commit, restart
from clusterconsensus.consensus.types import (
    Configuration,
    Member,
    SnapshotId,
    incarnation,
)
from clusterconsensus.errors import (
    DirectoryNotEmptyError,
    DiskFullError,
    DivergedError,
    InvalidChangeError,
    StoragePoisonedError,
)
from clusterconsensus.runtime.applier import Applier, Installed, NullListener
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.envelope import EnvelopeValidator
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.host import MemberComponents
from clusterconsensus.runtime.logger import MemberLog
from clusterconsensus.runtime.membership.bootstrap import look_seconds, replacement_of
from clusterconsensus.runtime.replay.verifier import Replay
from clusterconsensus.runtime.snapshots.restore import restore
from clusterconsensus.runtime.worker import Worker, call
from clusterconsensus.settings import Settings
from clusterconsensus.state import Codec, State
from clusterconsensus.storage.identity import Directory, open_directory
from clusterconsensus.storage.snapshot_format import SnapshotHead
from clusterconsensus.storage.snapshot_store import SnapshotStore
from clusterconsensus.transport.base import Transport


@dataclass(frozen=True)
class Workers:
    """The threads of one member: ``archiver`` writes snapshots."""

    writer: Worker
    reader: Worker
    archiver: Worker


@dataclass
class OpenedMember:
    """An opened directory and everything made from it."""

    parts: MemberComponents
    directory: Directory
    founding: bool = False

    def attach(self, driver: Driver) -> None:
        """Let the driver hear what is applied from now on."""
        self.parts.applier.listener = driver.apply_loop

    async def found(self, driver: Driver, snapshot: bytes | None) -> None:
        """Found a new cluster on this directory (I1).

        Raises:
            DirectoryNotEmptyError: it belongs to a cluster already.
            InvalidChangeError: the state does not install the snapshot.
        """
        parts, identity = self.parts, self.directory.identity
        local = parts.replica.local
        if self.founding and not local.log.last_seq:
            raise DirectoryNotEmptyError(
                f"a cluster is being founded on directory {self.directory.path} already"
            )
        begun = identity.founder and not local.log.last_seq
        if not begun and (identity.cluster_id or local.log.last_seq):
            raise DirectoryNotEmptyError(
                f"directory {self.directory.path} belongs to cluster {identity.cluster!r} "
                f"({identity.cluster_id}) already; it rejoins it by itself, without init_master"
            )
        if not begun:
            await self._look_for_a_cluster()
        if snapshot is not None:
            # Refused now rather than by every start of every member.
            try:
                parts.applier.state.install(io.BytesIO(snapshot))
            except Exception as error:
                raise InvalidChangeError(
                    f"the state does not install the snapshot of {len(snapshot)} bytes: {error}"
                ) from error
        cluster_id = identity.cluster_id or parts.environment.new_id()
        self.founding = True
        try:
            await call(parts.writer, lambda: self.directory.found(cluster_id))
        except BaseException:
            self.founding = False
            raise
        parts.envelopes.cluster_id = cluster_id
        local.cluster_id = cluster_id
        driver.post(
            events.Bootstrap(parts.environment.wall_seconds(), parts.member.address, snapshot)
        )

    async def _look_for_a_cluster(self) -> None:
        """See whether a cluster exists that misses this very member: its directory is gone then,
        and a second cluster must not be founded in the place of the first.

        Whoever misses it dials it again and again. On an address of this host only nobody is waited
        for: clusters on one host are made for a test, and often.

        Raises:
            DirectoryNotEmptyError: there is one.
        """
        parts = self.parts
        if seconds := look_seconds(parts):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await parts.envelopes.sought.wait()
        if parts.envelopes.sought_by is not None:
            member, cluster_id = parts.envelopes.sought_by
            raise DirectoryNotEmptyError(
                replacement_of(parts.member, member, cluster_id, parts.directory)
            )

    async def aclose(self, driver: Driver | None = None) -> None:
        """Take a last snapshot, mark the journal clean, close it and give the directory back.

        Arguments:
            driver: What ran on it, if anything did.
        """
        parts = self.parts
        local = parts.replica.local
        journal = parts.journal
        # What was to be written and never will be may have replaced entries that the disk still
        # has: these must not be called chosen in their place (W7).
        known = min(local.commit, local.log.durable_seq)
        if driver is None:
            await parts.archiver.aclose()
        else:
            # What a member in trouble holds is in doubt, and not to be kept.
            sound = not driver.failed and not local.quarantined
            await driver.snapshots.snapshotter.aclose(take=sound)
            await driver.journal_writer.aclose()
            if parts.recorder is not None:
                if local.quarantined or isinstance(driver.error, DivergedError):
                    parts.recorder.discard()
                await parts.recorder.aclose(record=sound)

        is_free = local.now >= local.bound_until

        def close() -> None:
            try:
                journal.close(known)
                if is_free:
                    with contextlib.suppress(DiskFullError):  # then a start is careful for longer
                        self.directory.note_lease(local.settings.lease_seconds)
            except StoragePoisonedError as error:
                parts.logger.error("the journal was not closed: %s", error)
            finally:
                self.directory.close()

        await call(parts.writer, close)
        await parts.reader.aclose()
        await parts.writer.aclose()


async def open_member(
    *,
    cluster: str,
    member: Member,
    expected: tuple[Member, ...] = (),
    state: State,
    codec: Codec,
    directory: str,
    settings: Settings,
    environment: Environment,
    transport: Transport,
) -> OpenedMember:
    """Open a member's directory and bring its state to what is known to be chosen.

    Arguments:
        expected: The list of members that this one was given, sorted by id.

    Raises:
        StorageError: the directory is in use, foreign or damaged.
        BrokenInvariantError: a committed entry cannot be applied again.
    """
    writer = environment.make_worker(f"clusterconsensus-writer-{member.id}")
    reader = environment.make_worker(f"clusterconsensus-reader-{member.id}")
    disk_id = environment.new_id()
    held: list[Directory] = []

    def hold() -> Directory:
        held.append(open_directory(environment.files, directory, cluster, member.id, disk_id))
        return held[0]

    def release() -> None:
        for each in held:
            each.close()

    try:
        taken = await call(writer, hold)
        workers = Workers(
            writer,
            reader,
            environment.make_worker(f"clusterconsensus-snapshots-{member.id}"),
        )
        return await _open(
            taken, member, expected, state, codec, settings, environment, transport, workers
        )
    except BaseException:
        await call(writer, release)  # after whatever a cancelled call is still doing
        await reader.aclose()
        await writer.aclose()
        raise


async def _install(
    applier: Applier, store: SnapshotStore, snapshot: SnapshotId, reader: Worker
) -> SnapshotHead:
    def install() -> tuple[SnapshotHead, Installed]:
        head, sessions, content = store.load(snapshot)
        return head, applier.install(
            snapshot.seq, head.checksum, head.time, sessions, content, head.level, head.tokens
        )

    applier.begin_install()
    head, installed = await call(reader, install)
    applier.end_install(installed)
    return head


async def _open(
    held: Directory,
    member: Member,
    expected: tuple[Member, ...],
    state: State,
    codec: Codec,
    settings: Settings,
    environment: Environment,
    transport: Transport,
    workers: Workers,
) -> OpenedMember:
    identity = held.identity
    files, reader = environment.files, workers.reader
    store = SnapshotStore(files, held.path, max_snapshot_bytes=settings.max_snapshot_bytes)
    restored = await call(
        workers.writer, lambda: restore(files, held.path, identity, settings, store)
    )
    journal, recovered, snapshot = restored.journal, restored.found, restored.snapshot
    clock = asyncio.get_running_loop().time
    applier = Applier(state, codec, NullListener(), clock, settings.apply_slice_seconds)
    configuration = (0, Configuration())
    try:
        replay = Replay(files, held.path, journal, reader, applier, codec)
        if snapshot is not None:
            head = await _install(applier, store, snapshot, reader)
            configuration = (head.configuration_seq, head.configuration)
        commit = known_commit(recovered.commit_hint, recovered.last_seq, snapshot)
        rest = await replay.run(commit, recovered.last_seq, verify=settings.verify_replay)
    except Exception:
        await call(workers.writer, journal.abandon)
        raise
    bound = held.identity.lease_seconds
    if bound is None:
        # The version before did not write it, and had the same E on all members.
        bound = settings.election_timeout_seconds if recovered.last_seq else 0.0
    await call(workers.writer, lambda: held.note_lease(max(bound, settings.lease_seconds)))
    durable = DurableState(
        promised=recovered.promised,
        base=recovered.base,
        runs=recovered.runs,
        configurations=recovered.configurations,
        snapshot=snapshot,
        configuration=configuration,
        recovering=recovered.recovering,
        acquaintances=tuple(seat.incarnation for seat in restored.remembered),
        lost=restored.lost,
        lease_seconds=bound,
    )
    replica = restart(
        incarnation(member.id, identity.disk_id),
        identity.cluster_id,
        settings,
        durable,
        applier.applied,
        rest,
        time=applier.time,
        checksum=applier.checksum,
    )
    local = replica.local
    local.rules_level = applier.level
    # A member that lags this far gets a snapshot, not entries that its program may not accept.
    local.log.compact(replay.since_seq)
    if environment.watch is not None:
        environment.watch(replica)
    envelopes = EnvelopeValidator(member, identity.disk_id, identity.cluster_id)
    for seat in restored.remembered:
        envelopes.know(seat.incarnation, seat.member)
    parts = MemberComponents(
        cluster=identity.cluster,
        member=member,
        settings=settings,
        environment=environment,
        transport=transport,
        journal=journal,
        replica=replica,
        applier=applier,
        envelopes=envelopes,
        directory=held.path,
        store=store,
        older_seq=restored.older_seq,
        damage=restored.damage,
        writer=workers.writer,
        reader=workers.reader,
        archiver=workers.archiver,
        logger=MemberLog("clusterconsensus.runtime", identity.cluster, member.id, local),
        expected=expected,
        join=held.join,
        found=held.found,
        note_alone=held.note_alone,
        founding=lambda: held.identity.founder,
        recorder=replay.recorder,
    )
    return OpenedMember(parts, held)

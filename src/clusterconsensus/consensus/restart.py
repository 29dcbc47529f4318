"""Construction of the core from a member's durable state.

All entries known to be committed are applied first. Later entries stay in the log, and the next
master decides whether they are committed (W7).
"""

from collections.abc import Iterable

import msgspec

from clusterconsensus.consensus.log import Log
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import LoadedCopy, ReplicaState
from clusterconsensus.consensus.types import (
    NOWHERE,
    ZERO,
    Ballot,
    Configuration,
    Entry,
    Incarnation,
    Position,
    SnapshotId,
)
from clusterconsensus.settings import Settings


def known_commit(commit_hint: int, last_seq: int, snapshot: SnapshotId | None) -> int:
    """Return the last sequence known to be committed, from the journal's hint or the snapshot."""
    known = min(commit_hint, last_seq)
    return known if snapshot is None else max(known, snapshot.seq)


class DurableState(msgspec.Struct, frozen=True, kw_only=True):
    """The part of the core's state that is recovered from disk.

    Attributes:
        promised: The highest ballot promised.
        base: The position just before the first entry of the log.
        runs: ``(first sequence, ballot)`` wherever the ballot changes along the log.
        configurations: The CONFIG entries of the log.
        snapshot: The newest valid snapshot. The log contains its last entry or starts right after
            it.
        configuration: The snapshot's configuration, with its sequence.
        recovering: Whether acknowledged entries were lost.
        acquaintances: The members named in the readable parts of a corrupt log.
        lost: What is known of the corrupt log.
        lease_seconds: The maximum duration of a lease granted in an earlier run.
    """

    promised: Ballot = ZERO
    base: Position = NOWHERE
    runs: Iterable[tuple[int, Ballot]] = ()
    configurations: Iterable[Entry] = ()
    snapshot: SnapshotId | None = None
    configuration: tuple[int, Configuration] = (0, Configuration())
    recovering: bool = False
    acquaintances: tuple[Incarnation, ...] = ()
    lost: LostLog | None = None
    lease_seconds: float = 0.0


def restart(
    name: Incarnation,
    cluster_id: str,
    settings: Settings,
    durable: DurableState,
    commit: int,
    rest: Iterable[Entry],
    *,
    time: float = 0.0,
    checksum: int = 0,
    copy: LoadedCopy | None = None,
    compact_seq: int = 0,
) -> Replica:
    """Build the core of a member that has applied all entries up to ``commit``.

    Arguments:
        name: The member's incarnation.
        cluster_id: The cluster id, or "" if the member has no cluster.
        settings: Limits and timeouts.
        durable: The state recovered from disk.
        commit: See ``known_commit``.
        rest: The log entries after ``commit``.
        time: The replicated time at ``commit``.
        checksum: The rolling checksum at ``commit``.
        copy: See ``ReplicaState``.
        compact_seq: The entries up to this sequence are forgotten. The snapshot must cover them.

    Raises:
        LogError: the rest does not continue the log.
    """
    log = Log(
        commit,
        [(first, ballot) for first, ballot in durable.runs if first <= commit],
        [entry for entry in durable.configurations if entry.seq <= commit],
        time,
        durable.base,
        durable.configuration,
    )
    for entry in rest:
        log.append(entry)
    log.durable_seq = log.last_seq
    log.compact(compact_seq)
    return Replica(
        ReplicaState(
            name,
            settings,
            log,
            durable.promised,
            commit,
            checksum,
            cluster_id,
            durable.snapshot,
            durable.recovering,
            durable.acquaintances,
            durable.lost,
            durable.lease_seconds,
            copy,
        )
    )

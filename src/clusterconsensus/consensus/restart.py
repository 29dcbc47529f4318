"""How a core starts from what its disk holds.

Everything that is known to be chosen is applied first; what stands behind that in the log stays,
and the next master will say whether it is chosen (W7).
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from clusterconsensus.consensus.log import Log
from clusterconsensus.consensus.lost_log import LostLog
from clusterconsensus.consensus.replica import Replica
from clusterconsensus.consensus.replica_state import ReplicaState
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
    """Up to where a disk knows its log to be chosen: by the hint in it, or by its snapshot."""
    known = min(commit_hint, last_seq)
    return known if snapshot is None else max(known, snapshot.seq)


class DurableState(msgspec.Struct, frozen=True, kw_only=True):
    """What a disk holds of a core.

    Attributes:
        promised: The highest ballot promised.
        base: The entry that the log begins behind.
        runs: ``(first sequence, ballot)`` wherever the ballot changes along the log.
        configurations: The CONFIG entries of the log.
        snapshot: The newest whole snapshot; the log leads to it or begins behind it.
        configuration: The newest configuration in that, with its sequence.
        recovering: Whether something that was acknowledged is lost (W4).
        acquaintances: Who had a seat by what can still be read of a damaged log.
        lost: What is known of that log.
        lease_seconds: For how long an acknowledgement of an earlier run may bind it.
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
) -> Replica:
    """The core of a member whose state has applied everything up to ``commit``.

    Arguments:
        name: Of the member, with its disk.
        cluster_id: Empty while it belongs to none.
        settings: Times and sizes.
        durable: What the disk holds.
        commit: See ``known_commit``.
        rest: The entries of the log behind it.
        time: The replicated time of the last entry that was applied.
        checksum: The rolling checksum there.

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
        )
    )

"""What an operator asks first, and what an application is told."""

from __future__ import annotations

from typing import Any

import msgspec

from clusterconsensus.consensus.types import Ballot, Configuration, Member, Role, Seat
from clusterconsensus.runtime.monitors.histograms import Distribution


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """One participant at one instant."""

    cluster: str
    """The cluster's name."""
    cluster_id: str
    """Made when the cluster was founded; empty before this member belongs to it."""
    member: Member
    """This member."""
    disk_id: str
    """Made with the directory."""
    role: Role
    """What this member is doing."""
    ballot: Ballot
    """That of the master that this member follows, or its own."""
    promised: Ballot
    """The highest ballot that this member has promised."""
    master: Member | None
    """Who leads, as far as is known here."""
    master_seconds: float | None
    """How long ago the master was heard; 0 on the master itself, None if never."""
    master_unchanged_seconds: float
    """For how long ``master`` has been what it is, somebody or None."""
    running_seconds: float
    """How long ago this participant was started."""
    stopped: str
    """Why it runs no more, empty while it does."""
    last_sequence: int
    """The end of the log."""
    durable_sequence: int
    """Up to where the log is on this member's disk."""
    commit_sequence: int
    """Up to where the log is known to be committed."""
    applied_sequence: int
    """Up to where it is applied to the state."""
    checksum: int
    """Of all that is applied; equal on members with the same ``applied_sequence``."""
    replicated_time: float
    """``Context.time`` of the newest applied entry."""
    members: tuple[Seat, ...]
    """The configuration in force."""
    configuration_sequence: int
    """The entry that holds it."""
    configuration_committed: bool
    """Whether that entry is committed."""
    sessions: int
    """How many are in the replicated table."""
    pending_changes: int
    """Those that wait here for an outcome, of the application and of clients."""
    sync_seconds: float
    """How long the oldest unfinished sync has taken so far, 0 if none waits."""
    disk_full: bool
    """Whether a write waits for space."""
    diverged: bool
    """Whether this member's state differs from the majority's, so that it serves nothing (R9)."""
    log_cache_bytes: int
    """Log entries in memory."""
    first_sequence: int
    """The first sequence that is still in the log; what was before is in a snapshot."""
    snapshot_sequence: int
    """What the newest snapshot covers, 0 if there is none."""
    feature_level: int
    """What all members know, as far as this one can tell: see docs/operations.md."""
    recovering: bool
    """Whether this member has lost what it acknowledged, and has no vote until it is whole (W4)."""
    recovery_target_sequence: int
    """Up to where it must be whole, 0 while no master has said."""
    damage: tuple[str, ...]
    """What was found damaged since the start, and where; the oldest of many are left out."""
    holds_lease: bool
    """Whether a lease read would be answered here at once."""
    staleness_seconds: float | None
    """Everything that was acknowledged anywhere up to this long ago is applied here; None where
    that is not known."""
    snapshots: dict[str, int]
    """Counters, and what is on its way: ``received_bytes`` of ``expected_bytes``."""
    scrubbing: dict[str, int]
    """Counters of what was read again to find damage."""
    followers: dict[str, int]
    """On a master: what each other member holds durably, by id; 0 until it has said."""
    followers_seconds: dict[str, float]
    """On a master: how long ago what each other member last acknowledged was sent."""
    elections: dict[str, int]
    """Since the start: how often this member stood for election (``stood``) and led (``won``), and
    how often another master than before was heard of (``masters_seen``)."""
    failed_changes: int
    """Calls to change something that ended without a result since the start, cancelled ones not
    counted."""
    queues: dict[str, int]
    """What waits now: ``reads`` of this member's application, ``submits_bytes`` of its changes, and
    on a master ``staged_bytes`` of entries that are not committed yet."""
    measures: dict[str, Distribution]
    """What was measured since the start, in seconds: ``sync_seconds`` (each write to the journal),
    ``commit_seconds`` (on a master, from appending to chosen), ``submit_seconds`` (from a call to
    its outcome, one call of each turn), ``apply_seconds`` (each slice), ``lag_seconds`` (how late
    the event loop is), ``snapshot_seconds``; and ``entry_changes``, the changes in each entry."""
    dropped: dict[str, int]
    """Messages that were not for this member, by reason."""
    transport: dict[str, int]
    """Counters of the transport."""
    journal: dict[str, int]
    """Counters of the journal."""
    out_of_files: bool = False
    """Whether a write waits because no more files can be opened."""
    obstacle: str = ""
    """Why nobody leads, as far as this member knows, and what to do; empty while somebody does, and
    in the first seconds."""

    rival: str = ""
    """Which other cluster of the same name is heard here, and what to do; empty if none is."""

    snapshot_trouble: str = ""
    """Why no snapshot can be taken, until one is: meanwhile the log grows."""

    store: dict[str, int] = {}
    """For a store: ``keys``, ``leases``, ``revision``, ``lock_contenders``, ``size_bytes``,
    ``history_bytes`` and, once a quota applies, ``quota_bytes`` and ``quota_used_percent``.
    Empty for other states."""

    def behind(self) -> dict[str, int]:
        """On a master: how many entries each other member lacks on its disk, by id, as soon as it
        has said what it has."""
        held = self.followers.items()
        return {name: self.last_sequence - sequence for name, sequence in held if sequence}


class BecameMaster(msgspec.Struct, frozen=True):
    """This member leads, and its first own entry is committed."""

    ballot: Ballot


class LostMaster(msgspec.Struct, frozen=True):
    """This member leads no more."""

    reason: str


class MasterChanged(msgspec.Struct, frozen=True):
    """This member follows another master, or none."""

    master: Member | None


class MembershipChanged(msgspec.Struct, frozen=True):
    """Another configuration is in force; ``committed`` tells whether for good."""

    configuration: Configuration
    committed: bool


class CatchUp(msgspec.Struct, frozen=True):
    """Told on the master, at most once a second for each member that is to become a voter: how far
    that one is, and how far it would have to be now."""

    member: Member
    sequence: int
    """The end of its log."""
    target_sequence: int
    """The end of the master's log."""


class Removed(msgspec.Struct, frozen=True):
    """This member was removed from its cluster, for good. It changes and serves nothing any more;
    to come back it needs an empty directory."""


class SnapshotTaken(msgspec.Struct, frozen=True):
    """A snapshot of this member's state is durable."""

    sequence: int
    size_bytes: int
    path: str


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """The state of this member was replaced by a snapshot of the master's, because the entries
    that it lacked are no longer in the log."""

    sequence: int


class Recovered(msgspec.Struct, frozen=True):
    """This member had lost what it had acknowledged; it is whole again and has its vote back."""

    sequence: int


class Trouble(msgspec.Struct, frozen=True):
    """Something an operator should look at. ``code`` is that of an error: ``disk_full``,
    ``out_of_files``, ``damaged``, ``snapshot``, ``diverged``; or ``events_dropped``, where this
    reader fell more than ``max_events`` behind."""

    code: str
    detail: str


class Committed(msgspec.Struct, frozen=True):
    """An entry was applied here. Only for those who ask for it: ``events(commits=True)``.

    ``results`` holds an ``ApplyError`` in the place of each failed change.
    """

    sequence: int
    changes: list[Any]
    results: list[Any]


ParticipantEvent = (
    BecameMaster
    | LostMaster
    | MasterChanged
    | MembershipChanged
    | CatchUp
    | Removed
    | SnapshotTaken
    | SnapshotInstalled
    | Recovered
    | Trouble
    | Committed
)


class EventHandler:
    """What a participant calls in its event loop; override what you need. Must not block.

    An exception closes the participant with it: an application that cannot take up its duties must
    not keep the mastership from others. A process that is killed calls nothing.
    """

    def on_become_master(self) -> None:
        """This member leads now."""

    def on_lose_master(self) -> None:
        """This member leads no more; also when a master closes, or trouble stops it."""

    def on_commit(self, sequence: int, changes: list[Any], results: list[Any]) -> None:
        """The changes of one entry were applied here; ``results`` stand in the same order.

        Not called for a snapshot, nor for what a start applies again. After a crash the last
        entries may come a second time: go by ``sequence``.
        """

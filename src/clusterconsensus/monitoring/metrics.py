"""Every metric, as one table: its name, its kind, what it means, and where in ``Status`` it is.

Names are patterned on those of etcd, because whoever watches clusters knows those: a member that
follows nobody has ``server_has_leader`` 0, a slow disk shows in ``disk_journal_sync_duration``.
Nothing here depends on a library for metrics.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

from clusterconsensus.consensus.types import Role, Standing
from clusterconsensus.runtime.monitors.histograms import Distribution
from clusterconsensus.runtime.status import Status

PREFIX = "clusterconsensus_"

Kind = Literal["gauge", "counter", "histogram"]
Value = float | Mapping[str, float] | Distribution | None
"""One number; or several, by the value of the metric's own label; or a distribution; or None, where
this participant has none."""


@dataclass(frozen=True)
class Metric:
    """One metric of a participant.

    Arguments:
        name: Without the common prefix; a counter's ends in ``_total``.
        kind: Whether it goes up and down, only up, or is a distribution.
        meaning: One sentence.
        read: Finds it in a status.
        label: The name of its own label, beside ``cluster`` and ``member``.
    """

    name: str
    kind: Kind
    meaning: str
    read: Callable[[Status], Value]
    label: str = ""


METRICS: tuple[Metric, ...] = (
    # -- who leads, as etcd_server_has_leader and its neighbours tell it
    Metric(
        "server_running",
        "gauge",
        "Whether the participant runs.",
        lambda status: not status.stopped,
    ),
    Metric(
        "server_has_leader",
        "gauge",
        "Whether a master is known here.",
        lambda status: status.master is not None,
    ),
    Metric(
        "server_is_leader",
        "gauge",
        "Whether this member is the master.",
        lambda status: status.role is Role.MASTER,
    ),
    Metric(
        "server_is_learner",
        "gauge",
        "Whether this member follows without a vote.",
        lambda status: status.role is Role.LEARNER,
    ),
    Metric(
        "server_leader_changes_seen_total",
        "counter",
        "How often the master changed.",
        lambda status: status.elections["masters_seen"],
    ),
    Metric(
        "server_leader_silent_seconds",
        "gauge",
        "How long ago the master was heard; absent if it never was.",
        lambda status: status.master_seconds,
    ),
    Metric(
        "server_elections_total",
        "counter",
        "How often this member stood for election.",
        lambda status: status.elections["stood"],
    ),
    Metric(
        "server_elections_won_total",
        "counter",
        "How often it won and led.",
        lambda status: status.elections["won"],
    ),
    Metric(
        "server_ballot_instance",
        "gauge",
        "The highest ballot promised; each election raises it.",
        lambda status: status.promised.instance,
    ),
    Metric(
        "server_lease_held",
        "gauge",
        "Whether a lease read is answered here at once.",
        lambda status: status.holds_lease,
    ),
    # -- changes, as etcd_server_proposals_* tell them
    Metric(
        "server_proposals_committed_total",
        "counter",
        "The newest committed sequence.",
        lambda status: status.commit_sequence,
    ),
    Metric(
        "server_proposals_applied_total",
        "counter",
        "The newest sequence applied here.",
        lambda status: status.applied_sequence,
    ),
    Metric(
        "server_proposals_pending",
        "gauge",
        "Changes that wait for an outcome.",
        lambda status: status.pending_changes,
    ),
    Metric(
        "server_proposals_failed_total",
        "counter",
        "Changes that ended without one.",
        lambda status: status.failed_changes,
    ),
    Metric(
        "server_pending_bytes",
        "gauge",
        "The size of those that wait.",
        lambda status: status.queues["submits_bytes"],
    ),
    Metric(
        "server_pending_reads",
        "gauge",
        "Reads here that wait for proof.",
        lambda status: status.queues["reads"],
    ),
    Metric(
        "server_staged_bytes",
        "gauge",
        "On a master: uncommitted entries.",
        lambda status: status.queues["staged_bytes"],
    ),
    Metric(
        "server_sessions",
        "gauge",
        "Sessions in the replicated table.",
        lambda status: status.sessions,
    ),
    # -- how long things take
    Metric(
        "server_submit_duration_seconds",
        "histogram",
        "From a call to its outcome; one call of each turn of the event loop.",
        lambda status: status.measures["submit_seconds"],
    ),
    Metric(
        "server_commit_duration_seconds",
        "histogram",
        "On a master: from appending an entry to its commit.",
        lambda status: status.measures["commit_seconds"],
    ),
    Metric(
        "server_apply_duration_seconds",
        "histogram",
        "Each slice of applying entries.",
        lambda status: status.measures["apply_seconds"],
    ),
    Metric(
        "server_entry_changes",
        "histogram",
        "Changes in each applied entry; the sum counts all changes.",
        lambda status: status.measures["entry_changes"],
    ),
    Metric(
        "server_event_loop_lag_seconds",
        "histogram",
        "How late the event loop's timers are.",
        lambda status: status.measures["lag_seconds"],
    ),
    # -- the others
    Metric(
        "server_members",
        "gauge",
        "Members in the configuration in force, by `standing`.",
        lambda status: {
            standing.value: sum(seat.standing is standing for seat in status.members)
            for standing in Standing
        },
        "standing",
    ),
    Metric(
        "server_follower_lag_entries",
        "gauge",
        "On a master: entries that each `follower` lacks on its disk.",
        lambda status: status.behind(),
        "follower",
    ),
    Metric(
        "server_follower_silent_seconds",
        "gauge",
        "On a master: the age of the last answer of each `follower`.",
        lambda status: status.followers_seconds,
        "follower",
    ),
    Metric(
        "server_feature_level",
        "gauge",
        "The lowest feature level of all members.",
        lambda status: status.feature_level,
    ),
    Metric(
        "network_connected_peers",
        "gauge",
        "Connections to other members.",
        lambda status: status.transport.get("now_connected"),
    ),
    Metric(
        "network_queued_bytes",
        "gauge",
        "Waiting to be sent to other members.",
        lambda status: status.transport.get("now_queued_bytes"),
    ),
    Metric(
        "network_sent_bytes_total",
        "counter",
        "Sent to other members.",
        lambda status: status.transport.get("bytes_sent"),
    ),
    Metric(
        "network_received_bytes_total",
        "counter",
        "Received from other members.",
        lambda status: status.transport.get("bytes_received"),
    ),
    Metric(
        "network_dropped_messages_total",
        "counter",
        "Messages that were not sent, by `reason`.",
        lambda status: {
            name.removeprefix("dropped_"): count
            for name, count in status.transport.items()
            if name.startswith("dropped_")
        },
        "reason",
    ),
    Metric(
        "network_refused_messages_total",
        "counter",
        "Messages from no member or not for this one, by `reason`.",
        lambda status: status.dropped,
        "reason",
    ),
    Metric(
        "network_certificate_seconds",
        "gauge",
        "How long the certificate for TLS is still valid; negative after its end.",
        lambda status: status.transport.get("now_certificate_seconds"),
    ),
    # -- the disk, as etcd_disk_wal_fsync_duration_seconds tells it
    Metric(
        "disk_journal_sync_duration_seconds",
        "histogram",
        "Each write to the journal with its sync.",
        lambda status: status.measures["sync_seconds"],
    ),
    Metric(
        "disk_journal_waiting_seconds",
        "gauge",
        "The age of the oldest unfinished sync.",
        lambda status: status.sync_seconds,
    ),
    Metric(
        "disk_journal_written_bytes_total",
        "counter",
        "Written to the journal.",
        lambda status: status.journal["appended_bytes"],
    ),
    Metric(
        "disk_journal_size_bytes",
        "gauge",
        "The journal's files.",
        lambda status: status.journal["allocated_bytes"],
    ),
    Metric(
        "disk_full", "gauge", "Whether a write waits for space.", lambda status: status.disk_full
    ),
    Metric(
        "disk_out_of_files",
        "gauge",
        "Whether a write waits because too many files are open.",
        lambda status: status.out_of_files,
    ),
    Metric(
        "disk_damage",
        "gauge",
        "Damage found since the start; see `status().damage`.",
        lambda status: len(status.damage),
    ),
    Metric(
        "disk_snapshot_duration_seconds",
        "histogram",
        "Each snapshot that was taken.",
        lambda status: status.measures["snapshot_seconds"],
    ),
    Metric(
        "disk_snapshot_failed_total",
        "counter",
        "Snapshots that could not be taken.",
        lambda status: status.snapshots["failed"],
    ),
    Metric(
        "disk_snapshot_failing",
        "gauge",
        "Whether no snapshot can be taken, so that the log grows.",
        lambda status: bool(status.snapshot_trouble),
    ),
    Metric(
        "disk_snapshot_size_bytes",
        "gauge",
        "The newest snapshot.",
        lambda status: status.snapshots["newest_bytes"],
    ),
    Metric(
        "disk_snapshot_sequence",
        "gauge",
        "The sequence that the newest snapshot covers.",
        lambda status: status.snapshot_sequence,
    ),
    # -- trouble
    Metric(
        "server_recovering",
        "gauge",
        "Whether this member gets back what it had lost, and does not lead.",
        lambda status: status.recovering,
    ),
    Metric(
        "server_diverged",
        "gauge",
        "Whether its state differs from the majority's: it serves nothing.",
        lambda status: status.diverged,
    ),
    # -- the store; absent for other states
    Metric(
        "store_size_bytes",
        "gauge",
        "The size of the keys, values and leases of a store.",
        lambda status: status.store.get("size_bytes"),
    ),
    Metric(
        "store_history_bytes",
        "gauge",
        "The size of the history of a store.",
        lambda status: status.store.get("history_bytes"),
    ),
    Metric(
        "store_quota_bytes",
        "gauge",
        "The size limit of a store.",
        lambda status: status.store.get("quota_bytes"),
    ),
    Metric(
        "store_quota_used_percent",
        "gauge",
        "The used share of the quota, by the data or the history, whichever is higher.",
        lambda status: status.store.get("quota_used_percent"),
    ),
)

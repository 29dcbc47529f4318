"""Assembly of a ``Status`` from the components of a member."""

import math
from itertools import takewhile

from clusterconsensus.consensus.lineage import restore_mark
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.types import Configuration, Member, member_id_of
from clusterconsensus.consensus.versions import holding_back
from clusterconsensus.errors import OutOfFilesError
from clusterconsensus.machine.indexes.catalog import index_problems
from clusterconsensus.machine.methods.method import QUERY_MARK
from clusterconsensus.machine.methods.timers import timers_of
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.histograms import Distribution
from clusterconsensus.runtime.monitors.quorum_monitor import TOLERANT_VOTERS
from clusterconsensus.runtime.status import MethodStatistics, Status
from clusterconsensus.state import hooks_of
from clusterconsensus.storage.identity import Identity
from clusterconsensus.util.printable import printable


def report(driver: Driver, identity: Identity, expiring_clients: dict[str, float]) -> Status:
    """Return the current status of a member.

    Arguments:
        driver: The member's driver, running or stopped.
        identity: The identity stored in the member's directory.
        expiring_clients: See ``Status``.
    """
    parts = driver.parts
    snapshots = driver.snapshots
    replica = parts.replica
    applier = parts.applier
    local = replica.local
    log = replica.local.log
    master = replica.master
    now = parts.environment.clock()
    master_seconds = _seconds_since_master_contact(driver, now)
    staleness = driver.reads.staleness_seconds()
    followers = _followers(driver)
    out_of_files = isinstance(driver.shortage, OutOfFilesError)
    return Status(
        cluster=identity.cluster,
        cluster_id=identity.cluster_id,
        member=parts.member,
        disk_id=identity.disk_id,
        role=local.role,
        ballot=local.master_ballot,
        promised=local.promised,
        master=driver.leadership.master(),
        master_seconds=master_seconds,
        master_unchanged_seconds=now - driver.leadership.changed_at,
        running_seconds=now - driver.started_at,
        stopped="" if driver.error is None else str(driver.error),
        last_sequence=log.last_seq,
        durable_sequence=log.durable_seq,
        commit_sequence=local.commit,
        applied_sequence=applier.applied,
        checksum=applier.checksum,
        replicated_time=applier.time,
        members=log.configuration.seats,
        configuration_sequence=log.configuration_seq,
        configuration_committed=log.configuration_seq <= local.commit,
        sessions=len(applier.sessions),
        pending_changes=len(driver.submits) + len(driver.client_requests),
        sync_seconds=local.disk_waits_seconds(),
        disk_full=driver.shortage is not None and not out_of_files,
        out_of_files=out_of_files,
        diverged=local.quarantined,
        divergence=driver.repairer.divergence,
        divergences=driver.repairer.divergences,
        repairs=driver.repairer.repairs,
        clock_skews=driver.quorum_monitor.clocks.skews(),
        log_cache_bytes=log.cached_bytes,
        first_sequence=log.base.seq + 1,
        snapshot_sequence=local.snapshot.seq if local.snapshot is not None else 0,
        feature_level=driver.membership.feature_level(),
        recovering=local.recovering,
        recovery_target_sequence=replica.recovery.target_seq,
        damage=tuple(snapshots.damage),
        holds_lease=driver.leadership.holds_lease(),
        staleness_seconds=staleness if staleness < math.inf else None,
        snapshots=snapshots.statistics(),
        archive=snapshots.archive_statistics(),
        scrubbing=snapshots.scrubber.statistics(),
        followers={member_id: follower.match for member_id, follower in followers.items()},
        followers_seconds={
            member_id: now - follower.contact_at for member_id, follower in followers.items()
        },
        elections=dict(driver.leadership.elections),
        failed_changes=driver.submits.failed + driver.client_requests.failed,
        queues={
            "reads": len(driver.reads),
            "submits_bytes": driver.submits.pending_bytes + driver.client_requests.pending_bytes,
            "staged_bytes": master.staged_bytes,
        },
        measures=_measures(driver),
        dropped=dict(parts.envelopes.dropped),
        transport=parts.transport.statistics(),
        journal=parts.journal.statistics(),
        store=hooks_of(applier.state).usage(),
        snapshot_trouble=snapshots.snapshotter.trouble,
        mismatched_attributes=snapshots.snapshotter.mismatched_attributes,
        rival=driver.quorum_monitor.rivals.trouble,
        obstacle=""
        if driver.error is not None
        else driver.quorum_monitor.obstacle(for_operator=True),
        directory=printable(parts.directory),
        missing_members=_missing_members(driver, identity) if local.leads else (),
        connection_errors=driver.quorum_monitor.connection_errors() if local.leads else {},
        too_old_members=driver.membership.too_old_members(),
        transfers=driver.quorum_monitor.transfers.read(),
        state_version=max(1, parts.applier.version),
        declared_version=local.build.version,
        version_held_back_by=holding_back(local, driver.replica.master.progress)
        if local.leads
        else {},
        expiring_clients=expiring_clients,
        state_class=applier.kind.name if applier.kind.has_typed_calls else "",
        index_problems=_index_problems(driver),
        methods=_methods(driver),
    )


def _index_problems(driver: Driver) -> dict[str, str]:
    applier = driver.parts.applier
    if applier.cells is not None:
        return applier.cells.index_problems()
    return {} if applier.ownership is None else index_problems(applier.state)


def _methods(driver: Driver) -> dict[str, MethodStatistics]:
    """Return the counts of a ``Machine``'s methods.

    A method without calls is listed too, or an alert on an increase would miss its first exception.
    A query or a timer's condition is listed only once it has been called, because reads and the
    master's checks are not counted.
    """
    applier = driver.parts.applier
    if not applier.last_calls:
        return {}
    kind = type(applier.given)
    conditions = {each.condition for each in timers_of(applier.given)}
    return {
        name: MethodStatistics(
            calls=applier.method_calls[name],
            refusals=applier.method_refusals[name],
            exceptions=applier.method_exceptions[name],
            slowness=_slowness(driver, name),
            nondeterminism=driver.apply_loop.nondeterminism.get(name, ""),
        )
        for name in applier.last_calls
        if name in applier.method_calls
        or not (name in conditions or hasattr(getattr(kind, name), QUERY_MARK))
    }


def _slowness(driver: Driver, method: str) -> str:
    """Return why a method was slow. The cost of undoing is more specific than a measured time."""
    guard = driver.parts.applier.guard
    now = driver.parts.environment.wall_seconds()
    of_undoing = guard.runner.slowness(method, now) if guard else ""
    return (
        of_undoing
        or driver.executor.slow_calls.slowness(method)
        or driver.loop_monitor.slowness(method)
    )


def _seconds_since_master_contact(driver: Driver, now: float) -> float | None:
    """Return the time since the last contact with a master: 0 on the master itself.

    Returns None if this member has known no master since it started.
    """
    local = driver.parts.replica.local
    if local.leads:
        return 0.0
    if local.last_contact_at > 0:
        return now - local.last_contact_at
    has_known_master = driver.leadership.master_contact
    if has_known_master:
        # The core has reset ``last_contact_at`` to allow an election. Count from the master's loss.
        return now - driver.leadership.changed_at
    return None


def _missing_members(driver: Driver, identity: Identity) -> tuple[Member, ...]:
    """Return the application's listed members that are not in the cluster, but still needed."""
    configuration = driver.replica.local.log.configuration
    missing = [
        member for member in driver.parts.expected if not configuration.seat_of_id(member.id)
    ]
    if missing and len(configuration.voters) >= TOLERANT_VOTERS:
        # The application's list changes only at a restart, so it may name a member that an operator
        # has removed. That needs no warning here, because the cluster can still survive a failure.
        # Members that a restore from a backup has dropped are still reported.
        removed_on_purpose = _ids_removed_since_restore(configuration, identity.cluster_id)
        return tuple(member for member in missing if member.id not in removed_on_purpose)
    return tuple(missing)


def _ids_removed_since_restore(configuration: Configuration, cluster_id: str) -> set[str]:
    """Return the ids of the removed members, except those that a restore from a backup dropped."""
    # A restore appends the members that it drops to ``removed``, followed by a marker.
    restore_marker = restore_mark(cluster_id)
    newest_first = reversed(configuration.removed)
    since_restore = takewhile(lambda name: name != restore_marker, newest_first)
    return set(map(member_id_of, since_restore))


def _followers(driver: Driver) -> dict[str, Progress]:
    """Return the replication progress of each follower, by id.

    If a member was replaced, the master still tracks its old incarnation for a while, to notify it
    of its removal. Only the incarnation in the configuration is returned then.
    """
    progress = driver.replica.master.progress
    configuration = driver.replica.local.log.configuration
    current_incarnations = {seat.id: seat.incarnation for seat in configuration.seats}
    return {
        member_id: follower
        for name, follower in progress.items()  # a name identifies one incarnation
        # A follower whose id is not in the configuration at all is kept too.
        if current_incarnations.get(member_id := member_id_of(name), name) == name
    }


def _measures(driver: Driver) -> dict[str, Distribution]:
    """Return a reading of each component's histogram."""
    histograms = {
        "sync_seconds": driver.journal_writer.sync_seconds,
        "commit_seconds": driver.leadership.commit_times.seconds,
        "submit_seconds": driver.submits.latency_seconds,
        "apply_seconds": driver.apply_loop.slice_seconds,
        "entry_changes": driver.apply_loop.entry_sizes.changes,
        "lag_seconds": driver.lag_seconds,
        "snapshot_seconds": driver.snapshots.snapshotter.taking_seconds,
    }
    return {name: histogram.read() for name, histogram in histograms.items()}

"""The check of a copy against the results that a master has acknowledged (V9)."""

from clusterconsensus.consensus import events
from clusterconsensus.runtime.host import Host


def check_acknowledged(host: Host) -> bool:
    """Return False if this copy of the state contradicts results that a master has acknowledged.

    ``trust.acknowledged`` has a log position and the master's checksum of the results up to there.
    If this copy has another checksum there, the core is also asked to quarantine it.
    """
    local = host.parts.replica.local
    acknowledged = local.trust.acknowledged
    # A quarantined copy already awaits its repair. A copy need not reproduce the results if it runs
    # the same code that computed them, or has already passed a comparison that covers them.
    if local.quarantined or not local.trust.must_reproduce(local.program, local.build.packages):
        return True
    ballot = local.log.ballot_at(acknowledged.seq)
    is_only_voter = local.log.voters == (local.name,)
    was_master = ballot is not None and ballot.owner == local.name
    # A quarantine waits for a better copy. There is none if no other voter exists, or if this
    # member was itself the master that acknowledged the results.
    if is_only_voter or was_master:
        return True
    # None means that the copy has not reached that position, or its checksum there is unknown.
    if host.parts.applier.checksum_at(acknowledged.seq) in (None, acknowledged.checksum):
        return True
    reason = (
        f"its results up to sequence {acknowledged.seq} differ from those that a master "
        "acknowledged"
    )
    # Unless a snapshot already holds the wrong results, a restart with the master's program could
    # still compute the right ones from the log.
    is_replayable = local.snapshot is None or local.snapshot.seq < acknowledged.seq
    host.post(events.CopyFailed(reason, is_replayable))
    return False

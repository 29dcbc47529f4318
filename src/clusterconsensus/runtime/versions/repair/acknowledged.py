"""The check of a copy against the results that a master has acknowledged (V9)."""

from __future__ import annotations

from clusterconsensus.consensus import events
from clusterconsensus.runtime.host import Host


def check_acknowledged(host: Host) -> bool:
    """Return whether this member's state has the results that a master has acknowledged.

    Members pass on the checksum of those results, with its sequence. If the local checksum there
    differs, the core is asked to quarantine the local copy of the state. The only voter and that
    master itself always pass: there is no better copy to wait for.
    """
    local = host.parts.replica.local
    acknowledged = local.trust.acknowledged
    # No check is needed if the copy is quarantined already, has matched since those results, or
    # runs the program that computed them.
    if local.quarantined or not local.trust.must_reproduce(local.program, local.build.packages):
        return True
    ballot = local.log.ballot_at(acknowledged.seq)
    is_only_voter = local.log.voters == (local.name,)
    was_master = ballot is not None and ballot.owner == local.name
    if is_only_voter or was_master:
        return True
    # None means that the copy has not reached that sequence, or its checksum there is unknown.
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

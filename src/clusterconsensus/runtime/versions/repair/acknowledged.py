"""The check of a copy against the results that a master has acknowledged (V9)."""

from __future__ import annotations

from clusterconsensus.consensus import events
from clusterconsensus.runtime.host import Host


def check_acknowledged(host: Host) -> bool:
    """Return whether this member may keep its copy. If not, have it quarantined.

    A copy passes if it has not reached the acknowledged results, or its checksum there is unknown.
    So do those of the only voter and of that master itself: there is no better copy to wait for.
    """
    local = host.parts.replica.local
    acknowledged = local.trust.acknowledged
    if local.quarantined or not local.trust.must_reproduce(local.program, local.build.packages):
        return True
    ballot = local.log.ballot_at(acknowledged.seq)
    is_only_voter = local.log.voters == (local.name,)
    was_master = ballot is not None and ballot.owner == local.name
    if is_only_voter or was_master:
        return True
    if host.parts.applier.checksum_at(acknowledged.seq) in (None, acknowledged.checksum):
        return True
    reason = (
        f"its results up to sequence {acknowledged.seq} differ from those that a master "
        "acknowledged"
    )
    is_replayable = local.snapshot is None or local.snapshot.seq < acknowledged.seq
    host.post(events.CopyFailed(reason, is_replayable))
    return False

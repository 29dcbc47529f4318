"""The master's decision to put a newer version of the state machine in force (V8).

Each member reports the newest version that its state machine supports. Once all members have a
newer one, the master logs the lowest. Every member switches at that entry, so no copy differs.
"""

from collections.abc import Mapping

from clusterconsensus.consensus.messages import Build, Condition
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.types import Incarnation, member_id_of


def declares_same(one: Build, other: Build) -> bool:
    """Return whether two builds declare the same versions. An unreported one counts as 1."""
    first, second = ((each.version or 1, each.oldest_version or 1) for each in (one, other))
    return first == second


def supported_versions(
    local: ReplicaState, followers: Mapping[Incarnation, Progress]
) -> dict[Incarnation, int]:
    """Return the newest version that the master can rely on for each member; 0 if there is none.

    A member that is silent may return with an older version. So may one whose copy is not
    confirmed, because its start can still fail.
    """
    versions = {local.name: local.build.version}
    for name in local.log.configuration.everyone:
        if (progress := followers.get(name)) is not None:
            is_confirmed = _is_confirmed(local, progress)
            versions[name] = max(1, progress.copy.build.version) if is_confirmed else 0
    return versions


def _is_confirmed(local: ReplicaState, progress: Progress) -> bool:
    since = local.now - local.settings.election_timeout_seconds
    is_present = not progress.probing and progress.contact_at > since
    return is_present and progress.copy.condition is Condition.INTACT


def is_retired_by_all(local: ReplicaState, followers: Mapping[Incarnation, Progress]) -> bool:
    """Return whether the master can rely on every member to retire the same data as itself."""
    if not local.fit.retired:
        return False
    agreed = [
        name
        for name, progress in followers.items()
        if _is_confirmed(local, progress) and progress.copy.retired == local.fit.retired
    ]
    return all(name == local.name or name in agreed for name in local.log.configuration.everyone)


def holding_back(local: ReplicaState, followers: Mapping[Incarnation, Progress]) -> dict[str, int]:
    """Return the supported version of each member that keeps a newer one from coming into force."""
    in_force, supported = max(1, local.version), supported_versions(local, followers)
    if max(supported.values()) <= in_force:
        return {}
    return {member_id_of(name): each for name, each in supported.items() if each <= in_force}


def first_version(local: ReplicaState, followers: Mapping[Incarnation, Progress]) -> int:
    """Return the version for a cluster's first change. Absent members are assumed to support it."""
    reported = [each.copy.build.version for each in followers.values() if each.level]
    return min([local.build.version, *reported])

"""The narrow conditions under which a majority of equal copies overrules a rank (V10).

Ranks assume that the master's memory is intact. If it is not, the master would repair every right
copy from its own. But a majority may also agree on something that was never acknowledged, as after
the upgrade of a dependency. So only copies that were computed in the same way take part: they have
the same results, program and packages, and have matched since those last changed.
"""

from collections.abc import Mapping

from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.quorum import is_majority
from clusterconsensus.consensus.replica_state import ReplicaState
from clusterconsensus.consensus.trust import LIBRARY_PROGRAM, uncertain
from clusterconsensus.consensus.types import Incarnation
from clusterconsensus.runtime.versions.repair.summary import Content, Summary

type Copies = Mapping[Incarnation, Summary]


def takes_part(local: ReplicaState, own: Summary, progress: Progress, report: Summary) -> bool:
    """Return whether a follower's copy was computed in the same way as the master's.

    Both must have digests, and the same results, program and packages. Neither may have changed its
    program or packages since it last matched another copy.
    """
    return (
        report.checksum == own.checksum
        and bool(report.whole_digests and own.whole_digests)
        and (progress.copy.program, progress.copy.build.packages)
        == (local.program, local.build.packages)
        and not (
            progress.copy.build.is_new or local.build.is_new or progress.copy.had_other_packages
        )
    )


def needs_whole_match(local: ReplicaState, followers: Mapping[Incarnation, Progress]) -> bool:
    """Return whether a majority could outvote the master, but some had other packages until now.

    Those followers vote only after a whole match. The majority is required so that a rolling
    upgrade does not digest the whole state after every restart.
    """
    alike = {
        name: progress
        for name, progress in followers.items()
        if (progress.copy.program, progress.copy.build.packages)
        == (local.program, local.build.packages)
    }
    is_any_excluded = any(progress.copy.had_other_packages for progress in alike.values())
    return is_any_excluded and is_majority(local.log.voters, list(alike))


def outvoters(local: ReplicaState, copies: Copies, loser: Incarnation) -> list[Incarnation]:
    """Return a majority of voters whose copies of the state agree, but differ from ``loser``'s.

    The result is [] if there is no such majority. A copy's *rank* is a number that says up to which
    log position the copy is right, and whether that is certain or only likely.
    """
    # A copy may vote only if its rank reaches the loser's log position; ``uncertain`` makes
    # "likely" enough. A copy with a lower rank may have recomputed, with other results, changes
    # that another version of the application has acknowledged. The library's own state machines
    # need no minimum, because all their versions compute the same results.
    min_rank = uncertain(copies[loser].rank) if local.program > LIBRARY_PROGRAM else 0
    others = {
        name: copy.content
        for name, copy in copies.items()
        if copy.rank >= min_rank and copy.content != copies[loser].content
    }
    return _equal_majority(local, others)


def readable_majority(local: ReplicaState, copies: Copies, own: Summary) -> list[Incarnation]:
    """Return a majority with equal digests and the results of an unreadable master, or [].

    Ranks and programs do not count, because an unreadable copy could repair no other.
    """
    readable = {
        name: copy.content
        for name, copy in copies.items()
        if copy.whole_digests and copy.checksum == own.checksum
    }
    return _equal_majority(local, readable)


def undisputed_voter(
    local: ReplicaState, reachable: Mapping[Incarnation, Progress], copies: Copies, own: Summary
) -> Incarnation | None:
    """Return a readable voter with the program and results of an unreadable master, or None.

    Every reachable follower must have reported, with that voter's digests or with none.
    """
    if not reachable.keys() <= copies.keys():
        return None
    for name, progress in reachable.items():
        copy = copies[name]
        is_alike = (progress.copy.program, copy.checksum) == (local.program, own.checksum)
        digests = copy.whole_digests
        is_disputed = any(other.whole_digests not in (None, digests) for other in copies.values())
        if name in local.log.voters and digests and is_alike and not is_disputed:
            return name
    return None


def _equal_majority(local: ReplicaState, copies: dict[Incarnation, Content]) -> list[Incarnation]:
    for content in copies.values():
        equal = [name for name in copies if copies[name] == content]
        if is_majority(local.log.voters, equal):
            return equal
    return []

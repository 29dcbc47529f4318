"""How a cluster id shows which cluster a restored cluster descends from.

An id has 32 random hexadecimal digits. A restore or recovery replaces the first 20 and keeps the
rest, so the relation holds across any number of restores.
"""

from clusterconsensus.consensus.types import Incarnation, incarnation

_ID_DIGITS = 32
_OWN_DIGITS = 20


def descendant_id(ancestor: str, fresh: str) -> str:
    """Return the id for a cluster that is restored from ``ancestor``, given a random id."""
    if len(ancestor) == len(fresh) == _ID_DIGITS:
        return fresh[:_OWN_DIGITS] + ancestor[_OWN_DIGITS:]
    return fresh


def are_related(first: str, second: str) -> bool:
    """Return whether two cluster ids go back to the same original cluster."""
    return len(first) == _ID_DIGITS and first[_OWN_DIGITS:] == second[_OWN_DIGITS:]


def restore_mark(cluster_id: str) -> Incarnation:
    """Return the name that a restore appends to ``Configuration.removed``, and no member has.

    The names before it left earlier clusters; those after it were removed from this one.
    """
    return incarnation(cluster_id, cluster_id)

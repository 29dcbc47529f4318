"""Majorities: pure predicates over sets of distinct voters.

Two majorities of one voter set share a member, and so do majorities of two sets that differ by one
member: all of the protocol's safety rests on this, and on nothing cleverer.
"""

from collections.abc import Collection, Mapping, Sequence

from clusterconsensus.consensus.types import Incarnation


def majority_size(voters: int) -> int:
    """Return the size of a majority: 1 of 1, 2 of 2, 2 of 3, 3 of 4."""
    return voters // 2 + 1


def is_majority(voters: Sequence[Incarnation], granted: Collection[Incarnation]) -> bool:
    """Return whether ``granted`` contains a majority of ``voters``, ignoring non-voters (M5)."""
    if not voters:
        return False
    return len([voter for voter in voters if voter in granted]) >= majority_size(len(voters))


def majority_value[ValueT: (int, float)](
    voters: Sequence[Incarnation], values: Mapping[Incarnation, ValueT], missing: ValueT
) -> ValueT:
    """Return the highest value that a majority of the voters has reached.

    A voter that is absent from ``values`` counts as ``missing``, which is also the result if there
    are no voters.
    """
    if not voters:
        return missing
    reached = sorted([values.get(voter, missing) for voter in voters], reverse=True)
    return reached[majority_size(len(voters)) - 1]

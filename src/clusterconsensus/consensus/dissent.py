"""The master's evidence that a majority did not share its exceptions.

A *dissent* is a difference between the results of the master and of a follower with the same
program, in a range of entries in which the master has raised. The evidence is the checksums that
followers of every version report anyway. It decides only who leads, never which copy is right.

Followers that are quarantined or repaired at different times may report no common sequence, so
their agreement cannot be seen. Repeated dissents then count instead.
"""

from collections.abc import Mapping

import msgspec

from clusterconsensus.consensus.messages import Raised
from clusterconsensus.consensus.quorum import is_majority
from clusterconsensus.consensus.types import Incarnation

REPORTS_KEPT = 32
"""The number of checksums that are kept of one dissent."""
ENOUGH_REPEATS = 3
"""The number of consecutive dissents that count like an agreement."""
SERIES_TIMEOUTS = 300
"""Election timeouts after which a dissent is forgotten."""


class Dissent(msgspec.Struct, frozen=True):
    """One follower's results, from its last agreement with the master until its repair."""

    agreed_seq: int
    raised: tuple[Raised, ...]
    """The master's exceptions since ``agreed_seq``; at least one."""
    expires_at: float
    repeats: int
    """The number of consecutive dissents, including this one. A ``Refusal`` does not count."""
    reports: tuple[tuple[int, int], ...] = ()
    """The sequences and checksums that the follower has reported."""

    def with_report(self, seq: int, checksum: int) -> Dissent:
        """Return the dissent with a further checksum."""
        if len(self.reports) >= REPORTS_KEPT or (seq, checksum) in self.reports:
            return self
        return msgspec.structs.replace(self, reports=(*self.reports, (seq, checksum)))

    def conflicts_with(self, other: Dissent) -> bool:
        """Return whether two followers have computed different results from the same state."""
        checksums = dict(other.reports)
        return self.raised[0] == other.raised[0] and any(
            checksums.get(seq, checksum) != checksum for seq, checksum in self.reports
        )


def contradicting(
    voters: tuple[Incarnation, ...], dissents: Mapping[Incarnation, Dissent]
) -> list[Incarnation]:
    """Return a majority of the voters that agree on other results than the master's, or []."""
    for dissent in dissents.values():
        for report in dissent.reports:
            equal = [name for name, other in dissents.items() if report in other.reports]
            if is_majority(voters, equal):
                return equal
    repeated = [name for name, dissent in dissents.items() if dissent.repeats >= ENOUGH_REPEATS]
    return repeated if is_majority(voters, repeated) else []

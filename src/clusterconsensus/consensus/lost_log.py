"""A recovering member's remaining information about its lost log.

A promise must reveal any entries that the candidate lacks. A member that lost its log may therefore
promise only if the candidate lacks none of them, or if all that it lacks are still readable. The
corrupt journal can show both: its last trailer records where the log ended, and the final entries
are often intact. The promise is then identical to the one that an intact member would have sent, so
it is equally safe.

Without this rule, a two-voter cluster with one corrupt member could never elect a master after the
other member restarted, because every majority needs both.
"""

import msgspec

from clusterconsensus.consensus.types import Entry, Position


class LostLog(msgspec.Struct, frozen=True):
    """The last position of a corrupt log, and its readable final entries.

    Arguments:
        last: The position of the last entry, or an upper bound if that entry is unreadable.
        tail: Consecutive entries, up to ``last``; empty if that one cannot be read.
    """

    last: Position
    tail: tuple[Entry, ...] = ()

    def behind(self, base: int) -> tuple[Entry, ...]:
        """Return all entries after ``base``, or none if any of them is lost."""
        if not self.tail or self.tail[0].seq > base + 1:
            return ()
        return self.tail[base + 1 - self.tail[0].seq :]

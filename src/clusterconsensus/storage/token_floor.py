"""Choosing the floor for the fencing tokens of a restored cluster.

Nothing records how far the lost cluster got, or whether the same backup was restored before. The
only thing that all of them share is the wall clock, so the floor is the time in microseconds. A
cluster that averages fewer than a million changes per second never overtakes it, and JSON clients
can represent it exactly until the year 2255.
"""

import time

import msgspec

from clusterconsensus.consensus.tokens import MAX_FLOOR, decode_floor
from clusterconsensus.consensus.types import EntryKind
from clusterconsensus.errors import DamagedError, SettingsError
from clusterconsensus.feature_levels import COUNTER_LEVEL
from clusterconsensus.storage.offline import ClusterHistory

TOKENS_PER_SECOND = 1_000_000


class TokenJump(msgspec.Struct, frozen=True, kw_only=True):
    """How far a restore moves fencing tokens forward.

    Arguments:
        above: A token that all new ones must exceed, whatever the clock says.
        now: Seconds since the Unix epoch; by default the wall clock.
    """

    above: int = 0
    now: float | None = None

    def floor(self, history: ClusterHistory) -> int:
        """Return a number above every token that a continuation of ``history`` can have issued.

        Raises:
            SettingsError: the floor is out of range.
            DamagedError: an entry of the history is corrupt.
        """
        now = time.time() if self.now is None else self.now
        clock = int(max(now, history.time) * TOKENS_PER_SECOND)
        known = _known_token(history)
        # Tokens that are ahead of the clock keep their lead.
        floor = max(self.above, clock if known < clock else known + clock)
        if self.above < 0 or floor > MAX_FLOOR:
            wrong = self.above if self.above < 0 else floor
            raise SettingsError(f"the token floor must be between 0 and {MAX_FLOOR}, got {wrong}")
        return floor


BY_CLOCK = TokenJump()
"""The default jump."""


def _known_token(history: ClusterHistory) -> int:
    """Return the token counter as of the snapshot, or of the latest restore after it."""
    tokens = history.head.tokens
    for entry in history.entries():
        if entry.kind == EntryKind.RESTORE:
            try:
                tokens = tokens.after_restore(entry.seq, decode_floor(entry.payload))
            except msgspec.MsgspecError as error:
                raise DamagedError(
                    f"{history.source}: entry {entry.seq} is corrupt: {error}"
                ) from error
    return tokens.first(history.last.seq + 1, COUNTER_LEVEL)

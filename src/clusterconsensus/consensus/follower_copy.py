"""The master's record of one follower's copy of the state, and of its comparisons."""

import math

from clusterconsensus.consensus.dissent import Dissent
from clusterconsensus.consensus.messages import NO_BUILD, Condition


class FollowerCopy:
    """The code that a follower runs, and how far its copy is known to equal the master's."""

    def __init__(self) -> None:
        self.condition = Condition.INTACT
        self.program = 0
        """The follower's program; 0 if it is unknown, or can neither compare nor repair."""
        self.build = NO_BUILD
        self.had_other_packages = False
        """Whether its packages have differed from this master's since its last whole match."""
        self.differed_seq = 0
        """The latest sequence at which the follower's copy was found to differ."""
        self.agreed_seq = 0
        """The latest sequence at which its results were equal, for an application's state."""
        self.dissent: Dissent | None = None
        """The latest difference, if it followed an exception of the master."""
        self.is_suspect = False
        """Whether the follower reports that it should not become master."""
        self.lacks_data = False
        self.retired = 0
        """These two are those of the follower's ``Fit``."""
        self.matched_seq = 0
        """The latest sequence at which the follower's copy was confirmed to be equal."""
        self.matched_at = -math.inf
        self.is_match_partial = False
        """Whether that comparison covered the results, but not the whole state."""
        self.repaired_seq = 0
        """The snapshot that the follower is installing for a repair, or 0."""

    def on_matched(self, seq: int, now: float, *, is_partial: bool = False) -> None:
        """Record that the follower's copy of the state equalled the master's at ``seq``."""
        self.matched_seq = seq
        self.matched_at = now
        self.is_match_partial = is_partial
        self.had_other_packages &= is_partial
        self.agreed_seq = max(self.agreed_seq, seq)

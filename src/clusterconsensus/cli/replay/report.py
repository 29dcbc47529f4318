"""The findings of a replay. Their fields are those of the JSON output."""

import msgspec

from clusterconsensus.cli.replay.messages import AppliedCall

MAX_LISTED_CALLS = 20

RESULT = "the result"
SAVED_STATE = "the saved state"
NEXT_SNAPSHOT = "the next snapshot"
"""These three are the paths of differences that concern no value of the state."""


class Difference(msgspec.Struct, frozen=True):
    """A value or result that differs after a call. Without a call, the loaded states differ."""

    seq: int
    call: str
    path: str
    previous: str = ""
    current: str = ""

    @property
    def summary(self) -> str:
        """A short text that names the difference."""
        effect = self.current if self.path in (RESULT, SAVED_STATE) else f"{self.path} differs"
        return f"{self.call or self.path} at log entry {self.seq} ({effect})"


class RaisingCall(msgspec.Struct, frozen=True):
    """A call that raises only with the new version in force."""

    seq: int
    call: str
    outcome: str
    is_repeated: bool
    """Whether it was applied to the latest state, instead of at its place in the log."""
    is_added: bool = False
    """Whether it is not from the log, but the call of a timer that becomes due after ``seq``."""


class Report(msgspec.Struct):
    """All findings."""

    snapshot_seq: int
    last_seq: int
    previous_file: str = ""
    current_file: str = ""
    is_same_code: bool = False
    """Whether both sides have imported files with the same content."""
    calls: int = 0
    comparisons: int = 0
    """The number of calls after which the states were compared."""
    difference: Difference | None = None
    unexercised: list[str] = []
    uncompared: list[str] = []
    """The parts of the previous state that have no counterpart in the current one."""
    new_version: int | None = None
    """The version with which the calls were repeated. A ``difference`` then concerns it."""
    newly_raising: list[RaisingCall] = []
    newly_raising_count: int = 0
    skipped: str = ""
    """Why some of the calls that a snapshot covers were not compared."""
    lacks_journal: bool = False
    """Whether the input is a directory without any file of the journal."""
    remedy: str = ""
    """How to correct a ``difference`` that concerns a timer, an outbox or a missing snapshot."""
    conditions: list[str] = []
    """The timers whose conditions were checked, but only on the states of this replay."""
    removed: list[str] = []
    """The removed timers and outboxes, to which a call that was not logged may still give work."""
    idle: list[str] = []
    """The methods of timers and outboxes whose bodies never ran with the newest version."""

    def add_raising(self, call: AppliedCall, *, is_repeated: bool) -> None:
        """Count a call that newly raises, and list it if it is repeated or among the first."""
        self.newly_raising_count += 1
        if is_repeated or len(self.newly_raising) < MAX_LISTED_CALLS:
            self.newly_raising.append(RaisingCall(call.seq, call.text, call.outcome, is_repeated))

    def add_failing_timer(self, seq: int, call: str, outcome: str) -> None:
        """List the call of a timer that becomes due after a log entry, and newly fails."""
        self.newly_raising_count += 1
        self.newly_raising.append(RaisingCall(seq, call, outcome, is_repeated=False, is_added=True))

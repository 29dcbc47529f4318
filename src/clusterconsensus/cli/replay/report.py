"""The findings of a replay. Their fields are those of the JSON output."""

from __future__ import annotations

import msgspec

from clusterconsensus.cli.replay.messages import Call

MAX_LISTED_CALLS = 20


class Difference(msgspec.Struct, frozen=True):
    """A value or result that differs after a call. Without a call, the loaded states differ."""

    seq: int
    call: str
    path: str
    previous: str = ""
    current: str = ""


class RaisingCall(msgspec.Struct, frozen=True):
    """A call that raises only with the new version in force."""

    seq: int
    call: str
    outcome: str
    is_repeated: bool
    """Whether it was applied to the latest state, instead of at its place in the log."""


class Report(msgspec.Struct):
    """All findings."""

    snapshot_seq: int
    last_seq: int
    previous_file: str = ""
    current_file: str = ""
    calls: int = 0
    comparisons: int = 0
    """The number of calls after which the states were compared."""
    difference: Difference | None = None
    unexercised: list[str] = []
    uncompared: list[str] = []
    """The parts of the previous state that have no counterpart in the current one."""
    new_version: int | None = None
    """The version with which the calls were repeated."""
    newly_raising: list[RaisingCall] = []
    newly_raising_count: int = 0
    skipped: str = ""
    """Why the replay did not begin at an older snapshot."""

    def add_raising(self, call: Call, *, is_repeated: bool) -> None:
        """Count a call that newly raises, and list it if it is repeated or among the first."""
        self.newly_raising_count += 1
        if is_repeated or len(self.newly_raising) < MAX_LISTED_CALLS:
            self.newly_raising.append(RaisingCall(call.seq, call.text, call.outcome, is_repeated))

"""Decides which differing samples a deploy will not see again.

No member replays a call that its snapshot covers. Such a call is only a *sample* of those that
callers will make during the deploy. A sample that differs is skipped in these cases:

* It was made for other parameters or fields than the previous code has, and the two versions may
  complete it differently.
* It calls a method that the edit removes.
* The current code refuses it, and calls that it accepts follow the newest snapshot.
* It is *outdated*, and a later call of its method shows that callers have moved on. An outdated
  call uses a removed parameter or field, or is older than the version in force.

These rules are frozen: see "Decisions" in CONTRIBUTING.md.
"""

from collections.abc import Collection

from clusterconsensus.cli.replay.messages import AppliedCall
from clusterconsensus.cli.replay.report import Difference
from clusterconsensus.cli.replay.states import States


class Skips:
    """The skipped samples of one comparison."""

    def __init__(self) -> None:
        self._may_differ = False
        """Whether a skippable call has been applied since the states were last equal."""
        self.refused: set[int] = set()
        """The positions of the calls that one of the versions has refused."""
        self.last_refused: set[str] = set()
        """The methods whose latest call the current code has refused."""
        self.dropped_field: Difference | None = None
        """A skipped result that had a value in a removed field."""
        self._causes: dict[str, str] = {}
        """For each method, its first skipped call."""
        self._outdated: dict[str, Difference] = {}
        """By method, its latest call so far, if that is outdated and has differed."""
        self._is_outdated = False
        """Whether the last call is outdated."""

    @property
    def summary(self) -> str:
        """The first skipped call of each method."""
        return "; ".join(self._causes.values())

    def skips(
        self, position: int, before: AppliedCall, after: AppliedCall, found: Difference | None
    ) -> bool:
        """Note a call's outcome with each version, and return whether the call is skipped.

        ``found`` is the difference between the two outcomes.
        """
        is_refused = before.is_refused or after.is_refused
        is_completed_alike = bool(before.signature) and before.signature == after.signature
        is_foreign = before.is_refused or (before.has_other_signature and not is_completed_alike)
        is_outdated = after.is_refused or after.lacks_result_fields or after.has_older_version
        self._is_outdated = is_outdated and not is_foreign
        self._may_differ |= is_refused or is_foreign or after.has_older_version
        if is_refused:
            self.refused.add(position)
        self.last_refused.discard(after.method)
        if after.is_refused:
            self.last_refused.add(after.method)
        self._outdated.pop(after.method, None)
        if found is None:
            return is_refused
        if after.lacks_result_fields and not (is_refused or is_foreign):
            self.dropped_field = found
        elif not self._may_differ:
            return False
        self._add(after.method, found)
        return True

    def excuses(self, call: AppliedCall, found: Difference) -> bool:
        """Return whether a skipped call may have made the states differ after ``call``."""
        if self._may_differ:
            self._add(call.method, found)
        return self._may_differ

    def after_comparison(self, states: States, *, has_skipped: bool) -> None:
        """Give the current code the effect of skipped calls, like a member updated later."""
        self._may_differ = self._may_differ and has_skipped and states.hand_over().has_failed

    def resume(self, states: States) -> None:
        """Make the states equal after a further pass has applied calls without comparing them."""
        if self._causes:
            states.hand_over()
        self._may_differ = False

    def _add(self, method: str, found: Difference) -> None:
        """Note a difference that has followed the last call, which is skipped."""
        self._causes.setdefault(method, found.summary)
        if self._is_outdated:
            self._outdated[method] = found

    def still_in_use(self, excused_methods: Collection[str]) -> Difference | None:
        """Return the last call of any other method, if even that one is outdated and differs."""
        uses = self._outdated.items()
        return next((found for method, found in uses if method not in excused_methods), None)


class NoSkips:
    """The rules for calls that a member replays: every difference counts."""

    def skips(
        self, position: int, before: AppliedCall, after: AppliedCall, found: Difference | None
    ) -> bool:
        """Skip no call."""
        return False

    def excuses(self, call: AppliedCall, found: Difference) -> bool:
        """Excuse no difference."""
        return False

    def after_comparison(self, states: States, *, has_skipped: bool) -> None:
        """Leave the states as they are."""

    def resume(self, states: States) -> None:
        """Leave the states as they are."""

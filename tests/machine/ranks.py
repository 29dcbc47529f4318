"""The check that ranks tell the truth, in simulated deploys (V4)."""

from bisect import bisect_right
from operator import itemgetter

from clusterconsensus.runtime.driver import Driver
from clusterconsensus.verification.deploys.deployment import expect


class RankChecker:
    """A check after each driver iteration: a copy that is ranked certain up to a sequence equals
    the state there of a master that has acknowledged changes.
    """

    def __init__(self, monkeypatch):
        self.checks = 0
        self._acknowledged = set()
        self._recorded = {}
        self._violations = []
        turn = Driver._turn

        def observed_turn(driver):
            turn(driver)
            self._observe(driver.replica.local, driver.parts.applier)

        monkeypatch.setattr(Driver, "_turn", observed_turn)

    def _observe(self, local, applier):
        if local.quarantined or applier.installing or applier.failure:
            return
        audit = applier.state.audit
        if local.leads and local.log.ballot_at(applier.last_change_seq) == local.promised:
            self._acknowledged.update(audit[self._recorded.get(local.promised, 0) :])
            self._recorded[local.promised] = len(audit)
        seq, is_certain = divmod(local.trust.rank, 2)
        if is_certain and (end := bisect_right(audit, seq, key=itemgetter(0))):
            self.checks += 1
            if audit[end - 1] not in self._acknowledged:
                self._violations.append(f"{local.name} is certain of {audit[end - 1]} at {seq}")

    def verify(self):
        """Raise if a rank was ever wrong. Members would catch an exception in their iteration."""
        expect(not self._violations, "V4", f"{self._violations[:1]}, which no master acknowledged")

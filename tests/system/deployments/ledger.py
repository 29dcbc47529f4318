"""Compares the responses that the load received with the store and with the jobs' reports."""

from collections import Counter


class Ledger:
    """Orders are numbered from 0. Each adds 1 to a counter of its own, and may enqueue a job."""

    def __init__(self, *, has_jobs=True):
        self._has_jobs = has_jobs
        self.acknowledged = {}
        """The counter's value in each order's response."""
        self.errors = []
        """The failed orders since the last check."""
        self.reports = []
        """The jobs' reports since the last check, as pairs of an event and a name."""
        self._earlier_reports = Counter()

    def forget(self, first, end):
        """Stop expecting the orders that a restore discards."""
        for number in range(first, end):
            self.acknowledged.pop(number, None)

    def expect_again(self, name):
        """Let a new job have the name of one that ended before the last check."""
        for event in ("started", "finished"):
            del self._earlier_reports[event, name]

    def check(self, counts, *, is_planned):
        """Return the faults since the last check, given all counters. The jobs must have ended."""
        errors, self.errors = self.errors, []
        new, self.reports = Counter(self.reports), []
        earlier, self._earlier_reports = self._earlier_reports, self._earlier_reports + new
        total = self._earlier_reports
        responses = self.acknowledged.items()
        faults = {
            "lost writes": [number for number, _ in responses if counts[number] == 0],
            "doubled writes": sorted(
                {number for number, count in (*enumerate(counts), *responses) if count > 1}
            ),
        }
        if self._has_jobs:
            faults["lost jobs"] = [
                number for number, _ in responses if ("shipped", str(number)) not in total
            ]
        if is_planned:
            faults["failed calls"] = errors
            faults["repeated jobs"] = [
                " ".join(each) for each in new if new[each] + earlier[each] > 1
            ]
        return [f"{len(found)} {kind}: {found[:5]}" for kind, found in faults.items() if found]

    def running(self):
        """Return the jobs whose child process has started since the last check, and not ended."""
        reports = list(self.reports)
        started = {name for event, name in reports if event == "started"}
        return started - {name for event, name in reports if event == "finished"}

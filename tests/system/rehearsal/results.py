"""The measurements of a step, their limits, and its row of the table."""

import math
from dataclasses import dataclass, field

from tests.system.rehearsal.plan import FAILURE_SECONDS, NEW_PACKAGES_SECONDS, PLANNED_SECONDS

HEADER = (
    "| step | requests | failed | longest | lost writes | repeated writes | repeated jobs "
    "| missed ticks | lock overlaps | wrong prices |\n|---|---|---|---|---|---|---|---|---|---|"
)


@dataclass
class Result:
    """The measurements of one step."""

    requests: int = 0
    failed: int = 0
    failed_at: list[float] = field(default_factory=list)
    """When each failed request was due, apart from those for the lock."""
    longest_seconds: float = 0.0
    lost: list[float] = field(default_factory=list)
    """When each lost write was acknowledged."""
    repeated_writes: int = 0
    repeated_jobs: int = 0
    missed_ticks: int = 0
    lock_overlaps: int = 0
    wrong_prices: int = 0

    def row(self, step: str) -> str:
        """Return a Markdown row."""
        cells = (
            *(step, self.requests, self.failed, f"{self.longest_seconds:.2f} s", len(self.lost)),
            *(self.repeated_writes, self.repeated_jobs, self.missed_ticks, self.lock_overlaps),
            self.wrong_prices,
        )
        return f"| {' | '.join(map(str, cells))} |"


@dataclass(frozen=True)
class Limits:
    """The limits of a step. None may repeat a write, overlap locks or charge a wrong price."""

    seconds: float = math.inf
    may_interrupt: bool = False
    """Whether requests may fail, jobs repeat and ticks be missed."""
    keeps_writes_before: float = math.inf

    def violations(self, result: Result, *, has_time_limits: bool) -> list[str]:
        """Return what is wrong with a result."""
        counts = {
            "lost writes": sum(time < self.keeps_writes_before for time in result.lost),
            "repeated writes": result.repeated_writes,
            "lock overlaps": result.lock_overlaps,
            "wrong prices": result.wrong_prices,
        }
        if not self.may_interrupt:
            counts["failed requests"] = result.failed
            counts["repeated jobs"] = result.repeated_jobs
            counts["missed ticks"] = result.missed_ticks
        found = [f"{name}: {count}" for name, count in counts.items() if count]
        if has_time_limits and result.longest_seconds > self.seconds:
            found.append(f"a request took {result.longest_seconds:.2f} s, above {self.seconds:g} s")
        outage = max(result.failed_at, default=0) - min(result.failed_at, default=0)
        if has_time_limits and outage > self.seconds:
            found.append(f"requests failed for {outage:.2f} s, above {self.seconds:g} s")
        return found


INTERRUPTED = Limits(may_interrupt=True)
PLANNED = Limits(PLANNED_SECONDS)
NEW_PACKAGES = Limits(NEW_PACKAGES_SECONDS)
KILLED = Limits(FAILURE_SECONDS)
FAILURE = Limits(FAILURE_SECONDS, may_interrupt=True)

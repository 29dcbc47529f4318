"""Running many seeds, in one process or several, and summarizing the results.

A run depends only on its seed and the options, not on the process that executes it. Results are
reported in seed order, so the first violation does not depend on timing. A seed that kills its
process is reported as a violation too (see ``worker_pool``).

``REQUIRED`` lists the rare paths that a long run must cover. Without that check, a simulator that
never reached them would always pass.
"""

import os
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from clusterconsensus.simulation.runner.options import Options, run_seed
from clusterconsensus.simulation.runner.seeds import Result
from clusterconsensus.simulation.runner.worker_pool import WorkerPool

REQUIRED: tuple[str, ...] = (
    "adoption",
    "adoption of a configuration",
    "call from outside ok",
    "change on a class's line",
    "damage refused",
    "entries read back from the journal",
    "handed over",
    "lease read served",
    "log compacted",
    "log cut off",
    "majority lost",
    "master removed",
    "member removed",
    "power failure in the middle of an operation",
    "promise pulled",
    "recovering left",
    "repeated request after a fail-over",
    "replaced",
    "request of a closed session",
    "served without a minority",
    "sessions closed",
    "snapshot installed",
    "snapshot taken",
    "stepped down for a hung disk",
    "stepped down without a majority",
    "stopped by a failed write",
    "transfer resumed after a cut",
    "unknown outcome learnt by asking again",
)
"""The keys of ``Result.sometimes`` that a few hundred seeds with random faults must reach."""

BEYOND = ("old-image", "lying-disk", "lost-majority")
"""Faults that no cluster survives unharmed. ``--faults all`` leaves them out."""

FEW_BALLOTS = 3

SEVERITY = ("safety", "crash", "liveness")
"""The kinds of violation, most severe first."""


class Summary:
    """The combined results of many seeds.

    Attributes:
        seeds: The number of seeds run.
        events: The total number of simulated events.
        busy_seconds: The real time spent, summed over all processes.
        failures: Results with a violation, in the order of their seeds.
        sometimes: How often each rare path was taken.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.seeds = 0
        self.events = 0
        self.busy_seconds = 0.0
        self.failures: list[Result] = []
        self.sometimes: Counter[str] = Counter()
        self._timeouts: list[float] = []
        self._ballots: list[int] = []

    def add(self, result: Result) -> None:
        """Add the result of one seed."""
        self.seeds += 1
        self.events += result.events
        self.busy_seconds += result.real_seconds
        self.sometimes.update(result.sometimes)
        if result.violation is not None:
            self.failures.append(result)
        if result.healed_seconds is not None and result.ballots is not None:
            settings = self.options.plan(result.seed).settings
            self._timeouts.append(result.healed_seconds / settings.election_timeout_seconds)
            self._ballots.append(result.ballots)

    @property
    def events_per_second(self) -> float:
        """Simulated events per real second, per core."""
        return self.events / self.busy_seconds if self.busy_seconds else 0.0

    @property
    def healed_timeouts(self) -> tuple[float, float] | None:
        """The median and maximum time from healing to an applied change, in election timeouts."""
        if not self._timeouts:
            return None
        return statistics.median(self._timeouts), max(self._timeouts)

    @property
    def share_of_few_ballots(self) -> float | None:
        """The fraction of seeds that elected at most three masters while recovering."""
        if not self._ballots:
            return None
        return sum(number <= FEW_BALLOTS for number in self._ballots) / len(self._ballots)

    @property
    def missing(self) -> tuple[str, ...]:
        """The required rare paths that no seed has taken."""
        return tuple(name for name in REQUIRED if not self.sometimes[name])

    @property
    def gravest(self) -> Result | None:
        """The most severe failure: safety before crash before liveness, then in seed order."""
        return min(self.failures, key=_severity, default=None)


def _severity(result: Result) -> int:
    assert result.violation is not None
    return SEVERITY.index(result.violation.kind)


def run_seeds(
    numbers: Iterable[int],
    options: Options,
    *,
    jobs: int = 1,
    keep_going: bool = False,
    seconds: float | None = None,
    on_result: Callable[[Result], None] | None = None,
) -> Summary:
    """Run seeds until one fails.

    Arguments:
        numbers: The seeds; may be endless if ``seconds`` is given.
        options: The options for all seeds.
        jobs: The number of worker processes. With 1, seeds run in this process.
        keep_going: Whether to continue after a violation.
        seconds: The real time after which no further seed is started.
        on_result: Called with each result, in seed order.

    Returns:
        The summary. Apart from timings, it does not depend on ``jobs``.

    Raises:
        LoadError, ValueError: the options name something that does not exist.
        StaleMutantError: the deliberate bug does not match the source.
    """
    summary = Summary(options)
    ends = None if seconds is None else time.monotonic() + seconds
    chosen = numbers if ends is None else _in_time(numbers, ends)

    def take(result: Result) -> bool:
        summary.add(result)
        if on_result is not None:
            on_result(result)
        return keep_going or result.violation is None

    if jobs == 1:
        for seed in chosen:
            if not take(run_seed(seed, options)):
                break
    else:
        with WorkerPool(options, jobs) as pool:
            pool.run(chosen, take)
    return summary


def _in_time(numbers: Iterable[int], ends: float) -> Iterator[int]:
    for number in numbers:
        if time.monotonic() >= ends:
            return
        yield number


def default_jobs() -> int:
    """Return the number of cores available to this process."""
    return os.process_cpu_count() or 1

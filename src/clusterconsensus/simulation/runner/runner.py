"""Running many seeds, in one process or several, and summarizing the results.

A run depends only on its seed and the options, not on the process that executes it. Results are
reported in seed order, so the first violation does not depend on timing. A seed that kills its
process is reported as a violation too (see ``worker_pool``).

``REQUIRED`` lists the rare paths that a long run must cover. Without that check, a simulator that
never reached them would always pass.
"""

from __future__ import annotations

import os
import shlex
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import msgspec

from clusterconsensus.simulation.faults.plan import Plan, draw
from clusterconsensus.simulation.report.recording import Recorder
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.runner.patching import Hunk, applied
from clusterconsensus.simulation.runner.seeds import Result, Violation
from clusterconsensus.simulation.workloads import OwnWorkload, Workload

REQUIRED: tuple[str, ...] = (
    "adoption",
    "adoption of a configuration",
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

GRAVITY = ("safety", "crash", "liveness")
"""The kinds of violation, most severe first."""


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options that all seeds of a run share, in a form that can be sent to a worker.

    Attributes:
        members: The number of voters; random if None.
        seconds: The duration of fault injection in virtual seconds; random if None.
        faults: The names of the faults to enable; random if None.
        workload: The name of a built-in workload; random if None.
        state: ``package.module:Factory`` of a user's own state, or "".
        changes: ``package.module:function`` that generates changes for that state, or "".
        actions: The numbers of the plan's actions to keep; all if None.
        until: The virtual time in seconds at which to end fault injection early, or None.
        mutant: The name of a deliberate bug to run with, or "".
        hunks: The diff of that bug.
    """

    members: int | None = None
    seconds: float | None = None
    faults: tuple[str, ...] | None = None
    workload: str | None = None
    state: str = ""
    changes: str = ""
    actions: tuple[int, ...] | None = None
    until: float | None = None
    mutant: str = ""
    hunks: tuple[Hunk, ...] = ()

    @property
    def are_default(self) -> bool:
        """Whether no option is set, so that a long run should cover all rare paths."""
        return self == Options()

    def plan(self, seed: int) -> Plan:
        """Return the plan of a seed.

        Raises:
            ValueError: a fault or action does not exist.
        """
        plan = self._drawn(seed)
        if self.actions is not None:
            known = {action.number for action in plan.actions}
            for number in self.actions:
                if number not in known:
                    raise ValueError(
                        f"the plan of seed {seed} has no action {number}; it has "
                        f"{f'1 to {len(known)}' if known else 'none'}"
                    )
            plan = in_use(plan.only(frozenset(self.actions)))
        return plan if self.until is None else shortened(plan, self.until)

    def _drawn(self, seed: int) -> Plan:
        return draw(
            seed,
            members=self.members,
            seconds=self.seconds,
            faults=self.faults,
            workload="own" if self.state else self.workload,
        )

    def make_workload(self) -> Workload | None:
        """Load the user's workload, or return None if the plan's built-in one applies.

        Raises:
            LoadError: the state or the workload could not be loaded.
        """
        if not self.state:
            return None
        from clusterconsensus.simulation.state_checks import load_state, load_workload

        loaded = load_state(self.state)
        return OwnWorkload(loaded.factory, load_workload(self.changes), loaded.codec)

    def command(self, seed: int, plan: Plan | None = None) -> str:
        """Return the shell command that replays a seed.

        Arguments:
            seed: The seed.
            plan: The plan to replay, if ``shrink`` has reduced it.
        """
        words = ["clusterconsensus", "simulate", "--seed", str(seed)]
        actions, until = self.actions, self.until
        if plan is not None:
            drawn = self._drawn(seed)
            if plan.actions != drawn.actions:
                actions = tuple(action.number for action in plan.actions)
            if plan.seconds != drawn.seconds:
                until = plan.seconds
        named: tuple[tuple[str, object], ...] = (
            ("--members", self.members),
            ("--seconds", self.seconds),
            ("--faults", None if self.faults is None else ",".join(self.faults) or "none"),
            ("--state", self.state or None),
            ("--workload", self.changes or self.workload),
            ("--actions", None if actions is None else ",".join(map(str, actions)) or "none"),
            ("--until", until),
            ("--mutant", self.mutant or None),
        )
        for name, value in named:
            if value is not None:
                words += [name, _short(value) if isinstance(value, float) else str(value)]
        return shlex.join(words)


def _short(value: float) -> str:
    """Format a number briefly, without losing precision."""
    text = f"{value:g}"
    return text if float(text) == value else repr(value)


def shortened(plan: Plan, seconds: float) -> Plan:
    """Return a copy of the plan whose fault injection ends after at most ``seconds``."""
    if seconds >= plan.seconds:
        return plan
    kept = tuple(action for action in plan.actions if action.at < seconds)
    return in_use(msgspec.structs.replace(plan, seconds=seconds, actions=kept))


def in_use(plan: Plan) -> Plan:
    """Return a copy of the plan without the faults that have no actions."""
    used = {action.fault for action in plan.actions}
    return plan.without(frozenset(name for name in plan.faults if name not in used))


def run_seed(
    seed: int,
    options: Options,
    *,
    plan: Plan | None = None,
    recorder: Recorder | None = None,
) -> Result:
    """Run one seed in this process. An exception during the run is returned as a violation.

    Arguments:
        seed: The seed.
        options: The options of the run.
        plan: A plan to use instead of the seed's own, such as a shrunk one.
        recorder: Records the run for a report.

    Raises:
        LoadError, ValueError: the options name something that does not exist.
        StaleMutantError: the deliberate bug does not match the source.
    """
    chosen = options.plan(seed) if plan is None else plan
    workload = options.make_workload()
    with applied(options.hunks):
        try:
            return seeds.run(chosen, workload=workload, recorder=recorder)
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:
            # For example SystemExit from a user's state. The run's statistics are lost.
            return lost(chosen, type(error).__name__, f"{type(error).__name__}: {error}")


def lost(plan: Plan, rule: str, text: str) -> Result:
    """Return the result of a seed that crashed without leaving any statistics."""
    return Result(
        seed=plan.seed,
        trace="",
        events=0,
        real_seconds=0.0,
        virtual_seconds=0.0,
        faults=plan.faults,
        actions=len(plan.actions),
        members=plan.members,
        workload=plan.workload,
        operations=0,
        violation=Violation("crash", rule, text, 0.0),
        sometimes={},
        healed_seconds=None,
        ballots=None,
    )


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
        return min(self.failures, key=_gravity, default=None)


def _gravity(result: Result) -> int:
    assert result.violation is not None
    return GRAVITY.index(result.violation.kind)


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
        from clusterconsensus.simulation.runner.worker_pool import WorkerPool

        with WorkerPool(options, jobs) as crew:
            crew.run(chosen, take)
    return summary


def _in_time(numbers: Iterable[int], ends: float) -> Iterator[int]:
    for number in numbers:
        if time.monotonic() >= ends:
            return
        yield number


def default_jobs() -> int:
    """Return the number of cores available to this process."""
    if hasattr(os, "sched_getaffinity"):
        return max(1, len(os.sched_getaffinity(0)))
    return max(1, os.cpu_count() or 1)

"""The options of a simulation, and running one seed with them."""

import shlex
import warnings

import msgspec

from clusterconsensus.machine.loading import load_list
from clusterconsensus.runtime.duties.outbox_handler import OutboxHandler
from clusterconsensus.runtime.kinds import kind_of
from clusterconsensus.simulation.faults.plan import Plan, draw
from clusterconsensus.simulation.outboxes import UNTESTED
from clusterconsensus.simulation.report.recording import Recorder
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.runner.patching import Hunk, applied
from clusterconsensus.simulation.runner.seeds import Result, Violation
from clusterconsensus.simulation.workloads import OwnWorkload
lazy from clusterconsensus.simulation.state_checks import load_state, load_workload


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options that all seeds of a run share, in a form that can be sent to a worker.

    Attributes:
        members: The number of voters; random if None.
        seconds: The duration of fault injection in virtual seconds; random if None.
        faults: The names of the faults to enable; random if None.
        workload: The name of a built-in workload; random if None.
        state: ``package.module:Factory`` of a user's own state, or "".
        changes: ``package.module:function`` that generates changes for that state, or "".
        version: The declared version of that state to run; its newest if None.
        outbox_handlers: ``package.module:list`` of the handlers for its outboxes, or "".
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
    version: int | None = None
    outbox_handlers: str = ""
    actions: tuple[int, ...] | None = None
    until: float | None = None
    mutant: str = ""
    hunks: tuple[Hunk, ...] = ()

    @property
    def are_default(self) -> bool:
        """Whether no option is set, so that a long run should cover all rare paths."""
        return self == Options()

    @property
    def may_vary(self) -> bool:
        """Whether the state may be nondeterministic, so that a seed need not repeat its run."""
        return bool(self.state) and kind_of(load_state(self.state).example).runs_calls_once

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

    def make_workload(self) -> OwnWorkload | None:
        """Load the user's workload, or return None if the plan's built-in one applies.

        Raises:
            LoadError: the state or the workload could not be loaded.
        """
        if not self.state:
            return None
        loaded = load_state(self.state, self.version)
        handlers = load_list(self.outbox_handlers, OutboxHandler) if self.outbox_handlers else []
        return OwnWorkload(
            loaded.factory, load_workload(self.changes), loaded.codec, loaded.version, handlers
        )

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
            ("--state-version", self.version),
            ("--outbox-handlers", self.outbox_handlers or None),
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
    with applied(options.hunks), warnings.catch_warnings():
        warnings.filterwarnings("ignore", UNTESTED, UserWarning)  # the command prints that once
        try:
            return seeds.run(chosen, workload=workload, recorder=recorder)
        except KeyboardInterrupt, GeneratorExit:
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

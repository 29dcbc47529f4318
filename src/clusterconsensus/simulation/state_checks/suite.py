"""``check_state``, which runs all checks of a state machine."""

from collections.abc import Callable, Sequence
from functools import partial

from clusterconsensus.machine.loading import (
    Workload,
    import_name,
    load_state,
    load_workload,
)
from clusterconsensus.machine.protection.forbidden_calls import CallDetector
from clusterconsensus.simulation.disk_states import Scratch
from clusterconsensus.simulation.machine_calls import with_omitted_fields
from clusterconsensus.simulation.state_checks.apply import Answer, FoundError, draw, place_in_log
from clusterconsensus.simulation.state_checks.cells import (
    as_unrepeatable,
    check_stored_values,
    check_writes,
)
from clusterconsensus.simulation.state_checks.determinism import compare_processes
from clusterconsensus.simulation.state_checks.findings import Finding, Findings
from clusterconsensus.simulation.state_checks.indexes import check_indexes
from clusterconsensus.simulation.state_checks.raising import check_raising
from clusterconsensus.simulation.state_checks.result_checks import (
    Trial,
    check_live_results,
    check_results,
    check_second_instance,
    check_sentinels,
    run_for_reference,
)
from clusterconsensus.simulation.state_checks.resume import check_resume
from clusterconsensus.simulation.state_checks.snapshots import (
    check_chunks,
    check_install,
    check_snapshot,
)
from clusterconsensus.simulation.state_checks.transactions import check_transactions
from clusterconsensus.state import State, TransactionalState

MAX_FOREIGN_CHANGES = 100
"""The maximum number of unrelated changes used to build a non-empty state."""

_ALL_ELSE = "all remaining checks: fix this error first"


def check_state(
    factory: str | Callable[[], State],
    workload: str | Workload,
    *,
    changes: int = 500,
    seed: int = 1,
    hash_seeds: Sequence[int] = (0, 1, 2),
    version: int | None = None,
) -> Findings:
    """Apply generated changes to a state machine, and report bugs that would break a cluster.

    This takes a few seconds, mostly to start subprocesses. The state's code also runs in this
    process, including any file or network access that it makes. A ``DiskState`` gets temporary
    directories.

    Arguments:
        factory: A callable that creates an empty state, or its name as ``package.module:Factory``.
        workload: A function that takes a ``random.Random`` and returns a change, or its name as
            ``package.module:function``.
        changes: The number of changes to generate.
        seed: The seed for generating the changes.
        hash_seeds: The ``PYTHONHASHSEED`` values of the processes to compare, each from 0
            to 4294967295. The first is used for two processes.
        version: The declared version of the state to check; by default its newest.

    Returns:
        The findings, and which checks ran. The comparison between processes is skipped if a
        subprocess cannot import the factory, for example a lambda.

    Raises:
        LoadError: the factory or the workload could not be loaded.
        ValueError: ``changes`` is below 2, or ``hash_seeds`` is empty.
    """
    if changes < 2:
        raise ValueError(f"changes must be at least 2, got {changes}")
    if not hash_seeds:
        raise ValueError("hash_seeds must not be empty")
    loaded = load_state(factory, version)
    function = load_workload(workload)
    examination, scratch = _Examination(), Scratch()
    try:
        drawn = draw(function, loaded, seed, changes)
        examination.add(_check_workload(function, drawn, draw(function, loaded, seed, changes)))
        foreign = draw(function, loaded, seed + 1, min(changes, MAX_FOREIGN_CHANGES))
        fill = partial(with_omitted_fields, loaded.example, loaded.codec)
        steps = place_in_log([*map(fill, drawn)], seed, loaded.version)
        others = place_in_log([*map(fill, foreign)], seed + 1, loaded.version)
        trial = Trial(loaded, steps, others, drawn, scratch)
        names = (
            factory if isinstance(factory, str) else import_name(factory),
            workload if isinstance(workload, str) else import_name(workload),
        )
        examination.run(trial, names, seed, hash_seeds)
    except FoundError as error:
        examination.add([error.finding])
        examination.not_checked.append(_ALL_ELSE)
    finally:
        scratch.clear()
    return examination.findings()


def _check_workload(workload: Workload, one: list[bytes], other: list[bytes]) -> list[Finding]:
    if one == other:
        return []
    return [
        Finding(
            "workload",
            "the workload generated different changes when called again with the same seed",
            "Use only the random.Random that is passed in, and keep no state between calls. "
            "Otherwise failures cannot be reproduced.",
        )
    ]


class _Examination:
    """A run of all checks. It skips those that an earlier finding makes meaningless."""

    def __init__(self) -> None:
        self.found: list[Finding] = []
        self.checked: list[str] = []
        self.not_checked: list[str] = []

    def add(self, found: list[Finding]) -> None:
        self.found += found

    def findings(self) -> Findings:
        """Return all findings, errors first."""
        ordered = sorted(self.found, key=lambda finding: finding.severity)
        return Findings(tuple(ordered), tuple(self.checked), tuple(self.not_checked))

    def run(
        self,
        trial: Trial,
        names: tuple[str | None, str | None],
        seed: int,
        hash_seeds: Sequence[int],
    ) -> None:
        """Run all checks.

        Raises:
            FoundError: ``apply`` raised an exception that would stop a member, or the
                transactions of a ``TransactionalState`` are wrong.
        """
        example: object = trial.loaded.example
        if isinstance(example, TransactionalState):
            self.add(check_transactions(trial))
            self.checked.append("the bookmark, rollbacks, and kills around a commit")
        answers = run_for_reference(trial)
        raised = sum(answer.raised for answer in answers)
        self.checked.append(
            f"results of {len(answers)} changes of seed {seed}; apply raised for {raised} of them"
        )
        self.add(check_results(trial, answers))
        if trial.runs_calls_once:
            self.add(check_stored_values(trial, answers))
            self.add(check_writes(trial))
            self.checked.append("stored values, indexes, raising, and a start on the snapshot")
            self._check_repeatable(trial, answers, names, seed, hash_seeds)
            return
        detector = CallDetector()
        self.add(check_sentinels(trial, detector))
        self.checked.append("sentinels: clocks, random sources, files, network, environment")
        world = self._compare_processes(trial, names, seed, hash_seeds, detector.hints)
        alone = check_second_instance(trial, answers)
        if not world:
            self.add(alone)
        if world or alone:
            self.not_checked.append(
                "snapshot, install, raising: the same changes gave different results; fix that "
                "first"
            )
            return
        self.add(check_live_results(trial, answers))
        try:
            unsteady = check_snapshot(trial, answers)
            self.add(unsteady)
            if unsteady:
                self.not_checked.append("install, raising: fix snapshot first")
                return
            self.add(check_raising(trial, answers))
            self.add(check_indexes(trial))
            self.add(check_install(trial, answers))
            late = check_chunks(trial, answers)
            if trial.is_on_disk:
                self.add(check_resume(trial, answers))
                self.checked.append("close, and open on the same files")
        except FoundError as error:
            self.add([error.finding])
            self.not_checked.append(f"checks that depend on {error.finding.rule}: fix it first")
            return
        self.checked.append("snapshot, install (into empty and used states), raising")
        if late is not None:
            self.add(late)
            self.checked.append("snapshot chunks, produced in another thread while apply continues")

    def _check_repeatable(
        self,
        trial: Trial,
        answers: list[Answer],
        names: tuple[str | None, str | None],
        seed: int,
        hash_seeds: Sequence[int],
    ) -> None:
        """Warn if a class cannot repeat a seed. That is no error, so no part of it is required."""
        factory, workload = names
        found = [*map(as_unrepeatable, check_second_instance(trial, answers))]
        where = "in this process"
        if factory is not None and not found:
            comparison = compare_processes(trial, (factory, workload or ""), seed, hash_seeds, {})
            found = comparison.found
            where = f"with {comparison.environments}"
        self.add(found)
        self.checked.append(f"whether a seed can be repeated, {where}")

    def _compare_processes(
        self,
        trial: Trial,
        names: tuple[str | None, str | None],
        seed: int,
        hash_seeds: Sequence[int],
        hints: dict[str, str],
    ) -> bool:
        """Compare subprocesses, and return whether equal hash seeds gave different results."""
        factory, workload = names
        if factory is None:
            self.not_checked.append(
                f"determinism over processes: a subprocess cannot import {trial.loaded.name}; "
                "define it at module level, or pass its name as package.module:Factory"
            )
            return False
        if workload is None:
            self.not_checked.append(
                "whether the workload generates the same changes in every process: a subprocess "
                "cannot import it; define it at module level"
            )
        comparison = compare_processes(trial, (factory, workload or ""), seed, hash_seeds, hints)
        self.add(comparison.found)
        self.checked.append(f"determinism over processes: {comparison.environments}")
        return comparison.world

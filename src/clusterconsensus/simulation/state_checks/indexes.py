"""Checks that the indexes of a ``Machine`` equal those that a restarted member would build."""

from clusterconsensus.machine import Machine
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.indexes.catalog import guard_indexes, outdated_index
from clusterconsensus.simulation.state_checks.apply import Step, perform
from clusterconsensus.simulation.state_checks.findings import Finding
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.util.clean_context import clean_context

MAX_STEPS = 300
"""How many changes are checked. Each costs a build of all indexes."""


def check_indexes(trial: Trial) -> list[Finding]:
    """Compare each index with a new one after each change."""
    example = trial.loaded.example
    if not (isinstance(example, Machine) and plan_of(type(example)).indexes):
        return []
    machine = trial.fresh()
    guard_indexes(machine)
    for step in trial.steps[:MAX_STEPS]:
        perform(machine, trial.loaded.codec, step)
        if name := clean_context().run(outdated_index, machine):
            return [outdated(trial, step, name)]
    return []


def outdated(trial: Trial, step: Step, name: str) -> Finding:
    """Return the finding for an index that is wrong after a step."""
    return Finding(
        "indexes",
        f"the index {name} differs from the one that a restart would build",
        "Let its key function depend only on the row, and not on a variable that changes. Do not "
        "change a row that is declared immutable.",
        trial.where("apply"),
        trial.describe(step),
    )

"""The checks of a class whose calls run once.

Its methods need not be deterministic, so these checks compare no run with another. Each member
builds its own indexes, so their keys must still depend only on the rows.
"""

import msgspec

from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.base import attributes_of
from clusterconsensus.machine.cells.indexing.upkeep import Indexes
from clusterconsensus.simulation.state_checks.apply import Answer, perform
from clusterconsensus.simulation.state_checks.findings import Finding
from clusterconsensus.simulation.state_checks.forked_class import ForkedClass
from clusterconsensus.simulation.state_checks.indexes import MAX_STEPS, outdated
from clusterconsensus.simulation.state_checks.raising import altered
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.simulation.state_checks.snapshots import put, take
from clusterconsensus.util.clean_context import clean_context

NOT_REPEATABLE = (
    "The class is still correct, because only the master runs a call. To replay a seed, use "
    "context.time, context.uuid() and context.random, and sort a set before iterating over it."
)


def as_unrepeatable(difference: Finding) -> Finding:
    """Turn a difference between two runs into the warning that seeds cannot be replayed."""
    return msgspec.structs.replace(
        difference,
        rule="determinism",
        seen=f"a seed of the simulator cannot be repeated: {difference.seen}",
        advice=NOT_REPEATABLE,
        severity="warning",
    )


def check_stored_values(trial: Trial, answers: list[Answer]) -> list[Finding]:
    """Check that no call has failed because the state cannot store one of its values."""
    for step, answer in zip(trial.steps, answers, strict=True):
        if answer.is_unstorable:
            seen = f"the call failed, because its changes cannot be stored: {answer.shown}"
            advice = "Keep only the types that a Machine supports in its attributes."
            return [Finding("snapshot", seen, advice, trial.where("apply"), trial.describe(step))]
    return []


def check_writes(trial: Trial) -> list[Finding]:
    """Check the indexes and the failed calls of one run, and that a member can start on its data.

    Raises:
        FoundError: ``snapshot`` or ``install`` raised.
    """
    state = trial.fresh()
    restarted = trial.fresh()
    assert isinstance(state, ForkedClass)
    assert isinstance(restarted, ForkedClass)
    engine = state.cells.engine
    atomic = attributes_of(type(engine.state)).atomic.is_in_force(trial.loaded.version)
    found: dict[tuple[str, str], Finding] = {}
    for number, step in enumerate(trial.steps):
        before = engine.digest
        answer = perform(state, trial.loaded.codec, step)
        if answer.raised and not atomic and engine.digest != before:
            finding = altered(trial, step, answer)
            found.setdefault((finding.rule, finding.severity), finding)
        if number < MAX_STEPS and (name := clean_context().run(_outdated_index, state)):
            return [*found.values(), outdated(trial, step, name)]
    moment = "after the last change"
    put(trial, restarted, take(trial, state, moment), moment)
    try:
        restarted.cells.engine.check()
    except ReplayError as error:
        seen = f"a member could not start on this data: {error}"
        advice = "Store only values that fit the annotations of the class."
        return [*found.values(), Finding("install", seen, advice, trial.where("install"), moment)]
    return list(found.values())


def _outdated_index(state: ForkedClass) -> str:
    """Return the name of an index that differs from a new one of the same rows, or ""."""
    replica = state.cells.engine.replica
    rebuilt = Indexes(replica.declaration.indexes, replica.store, replica.source)
    for table in replica.declaration.indexes:
        for name, entries in replica.indexes.of(table).items():
            if [*entries.blocks.items()] != [*rebuilt.of(table)[name].blocks.items()]:
                return name
    return ""

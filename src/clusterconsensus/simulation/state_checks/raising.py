"""Checks that a change which raises leaves the state as it was."""

from contextlib import suppress
from copy import copy
from typing import NoReturn

import msgspec

from clusterconsensus.machine import Machine
from clusterconsensus.machine.atomic.runner import AtomicRunner
from clusterconsensus.machine.base import attributes_of, execute, resolve
from clusterconsensus.simulation.disk_states import commit
from clusterconsensus.simulation.state_checks.apply import Answer, Step, perform
from clusterconsensus.simulation.state_checks.findings import Finding
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.state import whole
from clusterconsensus.util.clean_context import clean_context

MAX_STEPS = 1_000
"""How many changes of one kind are checked. Each costs two snapshots."""
MAX_STEPS_ON_DISK = 50
MAX_REFUSED_STEPS = 20

_decode_attributes = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


def check_raising(trial: Trial, answers: list[Answer]) -> list[Finding]:
    """Check that ``apply`` leaves the state unchanged when it raises."""
    example = trial.loaded.example
    if isinstance(example, Machine) and attributes_of(type(example)).atomic.is_in_force(
        trial.loaded.version
    ):
        return _check_undo(trial)
    raising = [index for index, each in enumerate(answers) if each.raised and not each.is_invalid]
    failed = [index for index in raising if not answers[index].is_refused]
    refused = [index for index in raising if answers[index].is_refused]
    limit = MAX_STEPS_ON_DISK if trial.is_on_disk else MAX_STEPS
    # A refusal may keep a change on purpose, such as the count of failed logins.
    for indexes in (failed[:limit], refused[:MAX_REFUSED_STEPS]):
        if (index := _first_altering(trial, indexes)) is not None:
            return [altered(trial, trial.steps[index], answers[index])]
    return []


def altered(trial: Trial, step: Step, answer: Answer) -> Finding:
    """Return the finding for a step that has changed the state, and then raised."""
    advice = "Validate before modifying the state. Modifications made before an exception are kept"
    if isinstance(trial.loaded.example, Machine):
        advice += ", because the class is not atomic in this version: see atomic_since."
    else:
        advice += ", on every member."
    return Finding(
        "raising",
        f"apply altered the state and then raised {answer.shown}",
        advice,
        trial.where("apply"),
        trial.describe(step),
        "warning" if answer.is_refused else "error",
    )


def _first_altering(trial: Trial, indexes: list[int]) -> int | None:
    """Return the first of some steps that changes the state, if any."""
    state = trial.fresh()
    done = 0
    for index in indexes:
        trial.run(state, trial.steps[done:index])
        commit(state)
        before = whole(state.snapshot())
        perform(state, trial.loaded.codec, trial.steps[index])
        commit(state)
        done = index + 1
        if not trial.is_same(whole(state.snapshot()), before):
            return index
    return None


def _fail(result: object) -> NoReturn:
    raise RuntimeError("this call must be undone")


def _check_undo(trial: Trial) -> list[Finding]:
    """Make each call of an atomic class fail at its end, and look for a change that survives.

    This verifies all that the undo log trusts, even if no call of the workload raises.
    """
    machine = trial.fresh()
    assert isinstance(machine, Machine)
    codec = trial.loaded.codec
    for step in trial.steps[:MAX_STEPS]:
        before = _snapshot(machine)
        with suppress(Exception):
            method, bound = clean_context().run(resolve, machine, codec.decode_change(step.data))
            clean_context().run(
                execute, machine, method, bound, copy(step.context), AtomicRunner(_fail)
            )
        if before and (after := _snapshot(machine)) != before:
            return [
                Finding(
                    "raising",
                    f"if this call raised, its change of {_changed(before, after)} would be kept",
                    "An atomic class trusts annotations: do not keep a mutable value where they "
                    "declare a tuple or a frozen record, and do not use object.__setattr__ on "
                    "such a record. Reach the state only through self, not through a global "
                    "variable, a cache or another thread.",
                    trial.where("apply"),
                    trial.describe(step),
                )
            ]
        perform(machine, codec, step)
    return []


def _snapshot(machine: Machine) -> bytes:
    """Return a snapshot, or b"" if the state holds a value that cannot be saved."""
    try:
        return machine.snapshot()
    except TypeError:
        return b""


def _changed(before: bytes, after: bytes) -> str:
    """Return the name of an attribute in which two snapshots differ."""
    new = _decode_attributes(after) if after else {}
    old = _decode_attributes(before)
    changed = (name for name in old if name in new and old[name] != new[name])
    return next((name for name in changed if name.isidentifier()), "the state")

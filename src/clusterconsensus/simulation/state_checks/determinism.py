"""The determinism check, which compares a state machine's results between subprocesses.

Real members differ in hash seed (which orders sets of strings), memory addresses (``id()``), clock
and time zone. The first subprocess is the reference. The second has the same hash seed and differs
in everything else, which separates hash order from the other causes.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Literal

import msgspec

from clusterconsensus.simulation.runner.subprocesses import answer
from clusterconsensus.simulation.state_checks.apply import FoundError, first_difference
from clusterconsensus.simulation.state_checks.cells import as_unrepeatable
from clusterconsensus.simulation.state_checks.findings import Finding
from clusterconsensus.simulation.state_checks.messages import ChildReply, Task, digest_all
from clusterconsensus.simulation.state_checks.result_checks import Trial
from clusterconsensus.util.streams import install_snapshot

TIMEOUT_SECONDS = 60.0
"""The timeout of the subprocesses, which run concurrently."""

CLOCK_AHEAD_SECONDS = 400 * 24 * 3600 + 12_345
"""A clock offset that changes the day, hour, minute and second."""

_HASH_ADVICE = (
    "The order of a set of strings, and hash(), depend on PYTHONHASHSEED. Sort a set before "
    "iterating over it, or use a dict, which keeps insertion order. Never let results depend on "
    "hash()."
)
_WORLD_ADVICE = (
    "The hash seeds were equal, so a set of strings is not the cause. Look for a clock (use "
    "context.time), a time zone (specify one), a random source (put the value into the change), "
    "id(), the order of a set of objects, the process id or environment variables."
)


class ProcessEnvironment(msgspec.Struct, frozen=True):
    """The hash seed of a subprocess, and whether its clock and time zone are shifted."""

    hash_seed: int
    elsewhere: bool = False

    def __str__(self) -> str:
        text = f"PYTHONHASHSEED={self.hash_seed}"
        return f"{text} in another time zone at another time" if self.elsewhere else text


class Comparison(msgspec.Struct, frozen=True):
    """The result of comparing subprocesses.

    Attributes:
        found: The findings.
        births: A description of the subprocesses' environments.
        world: Whether equal hash seeds gave different results.
    """

    found: list[Finding]
    environments: str
    world: bool


def compare_processes(
    trial: Trial,
    names: tuple[str, str],
    seed: int,
    hash_seeds: Sequence[int],
    hints: dict[str, str],
) -> Comparison:
    """Apply the same changes in several subprocesses, and compare results and snapshots.

    Arguments:
        trial: The changes to apply. If two snapshots differ, ``trial.foreign`` is applied to both
            to see whether they behave differently.
        names: The import names of the factory and the workload. The second may be "".
        seed: The seed of the changes.
        hash_seeds: The hash seed of each subprocess. The first is used twice.
        hints: The locations at which the user's code calls ``hash``, ``id`` and ``set.pop``.
    """
    environments = [
        ProcessEnvironment(hash_seeds[0]),
        ProcessEnvironment(hash_seeds[0], elsewhere=True),
        *map(ProcessEnvironment, dict.fromkeys(hash_seeds[1:])),
    ]
    text = ", ".join(map(str, environments))
    changes = [step.data for step in trial.steps]
    try:
        runs = _run(environments, names, seed, changes, trial.loaded.version)
    except FoundError as error:
        return Comparison([error.finding], text, False)
    found: list[Finding] = []
    for environment, lines in zip(environments, runs, strict=True):
        drawn = [line.digest for line in lines if line.what == "workload"]
        if drawn and drawn[0] != digest_all(trial.drawn):
            found.append(
                Finding(
                    "workload",
                    f"the workload generated different changes for seed {seed} in a process with "
                    f"{environment}",
                    "Use only the random.Random that is passed in, and sort sets. Otherwise "
                    "failures cannot be reproduced.",
                )
            )
            break
    # Equal hash seeds come first: a difference there explains all others.
    for environment, lines in zip(environments[1:], runs[1:], strict=True):
        finding = _compare(trial, hints, (environments[0], runs[0]), (environment, lines))
        if finding is not None:
            finding = as_unrepeatable(finding) if trial.runs_calls_once else finding
            return Comparison([*found, finding], text, environment.elsewhere)
    return Comparison(found, text, False)


def _compare(
    trial: Trial,
    hints: dict[str, str],
    one: tuple[ProcessEnvironment, list[ChildReply]],
    other: tuple[ProcessEnvironment, list[ChildReply]],
) -> Finding | None:
    advice = _WORLD_ADVICE if other[0].elsewhere else _HASH_ADVICE
    for name in ("id",) if other[0].elsewhere else ("hash", "id", "set.pop"):
        if name in hints:
            advice += f" {name}() is called at {hints[name]}."
    severity: Literal["error", "warning"] = "error"
    left, right = _first_difference(one[1], other[1], "answer")
    if left is not None and right is not None:
        rule, method = "determinism", "apply"
        seen = f"with {one[0]} the result is {left.shown}, with {other[0]} it is {right.shown}"
    else:
        left, right = _first_difference(one[1], other[1], "snapshot")
        if left is None or right is None:
            return None
        rule, method = "snapshot", "snapshot"
        seen = (
            f"all results are equal, but with {one[0]} the snapshot is {left.shown}, and with "
            f"{other[0]} it is {right.shown}"
        )
        divergence = _describe_divergence(trial, one[1][-1].data, other[1][-1].data)
        if divergence:
            seen += f"; once installed, they give different results: {divergence}"
        else:
            severity = "warning"
            advice += (
                " Members compare results, not snapshots, but harmless differences between "
                "snapshots hide real ones."
            )
    step = trial.steps[left.step - 1]
    text = f"{'' if method == 'apply' else 'after '}{trial.describe(step)}"
    return Finding(rule, seen, advice, trial.where(method), text, severity)


def _first_difference(
    one: list[ChildReply], other: list[ChildReply], what: str
) -> tuple[ChildReply, ChildReply] | tuple[None, None]:
    for left, right in zip(one, other, strict=False):
        if left.what == what and right.what == what and left.digest != right.digest:
            return left, right
    return None, None


def _describe_divergence(trial: Trial, one: bytes, other: bytes) -> str:
    """Describe how the states restored from two snapshots diverge, or return "" if they do not."""
    if not one or not other:
        return ""
    states = trial.fresh(), trial.fresh()
    try:
        install_snapshot(states[0].install, one)
        install_snapshot(states[1].install, other)
    except Exception:
        return ""  # check_install reports it
    left, right = (trial.run(state, trial.foreign) for state in states)
    index = first_difference(left, right)
    if index is None:
        return ""
    step = trial.describe(trial.foreign[index])
    return f"{left[index].shown} and {right[index].shown} for {step}"


# -- processes


def _run(
    environments: list[ProcessEnvironment],
    names: tuple[str, str],
    seed: int,
    changes: list[bytes],
    version: int,
) -> list[list[ChildReply]]:
    """Run the subprocesses, and return the replies of each.

    Raises:
        FoundError: a subprocess failed or timed out.
    """

    def run(environment: ProcessEnvironment) -> list[ChildReply]:
        ahead = CLOCK_AHEAD_SECONDS if environment.elsewhere else 0
        advice = "apply, snapshot and install must not exit the process."
        try:
            output = answer(
                *("-m", "clusterconsensus.simulation.state_checks.child"),
                given=msgspec.json.encode(Task(names[0], names[1], seed, changes, ahead, version)),
                timeout=TIMEOUT_SECONDS,
                PYTHONHASHSEED=str(environment.hash_seed),
                TZ="XXX-13:45" if environment.elsewhere else "UTC0",
            )
        except (ChildProcessError, TimeoutError) as error:
            if isinstance(error, TimeoutError):
                advice = "Use fewer changes (`changes=`), or make apply faster."
            seen = f"the process that applied the changes with {environment} {error}"
            raise FoundError(Finding("determinism", seen, advice)) from error
        return [msgspec.json.decode(line, type=ChildReply) for line in output.splitlines()]

    with ThreadPoolExecutor(len(environments)) as threads:
        return list(threads.map(run, environments))

"""Check of determinism over fresh processes.

Members are processes of different birth: each has its own hash seed, so that sets of strings have
an order of their own; its own addresses, so that ``id()`` has; its own clock and time zone. The
first process is what the others are compared with. The second has the first one's hash seed and
differs in everything else, which tells the two kinds of causes apart.
"""

from __future__ import annotations

import io
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Literal

import msgspec

from clusterconsensus.simulation.runner.subprocesses import answer
from clusterconsensus.simulation.state_checks.apply import FoundError, first_difference
from clusterconsensus.simulation.state_checks.findings import Finding
from clusterconsensus.simulation.state_checks.messages import ChildReply, Task, digest_all
from clusterconsensus.simulation.state_checks.result_checks import Trial

TIMEOUT_SECONDS = 60.0
"""How long the processes of a check may take, which run beside each other."""

CLOCK_AHEAD_SECONDS = 400 * 24 * 3600 + 12_345
"""Another day, hour, minute and second."""

_HASH_ADVICE = (
    "The order of a set of strings, or hash(), differs with PYTHONHASHSEED: sort before you go "
    "through a set, or use a dict, which keeps its order; never let hash() decide."
)
_WORLD_ADVICE = (
    "The hash seeds were equal, so it is no set of strings. Look for a clock (use context.time), a "
    "time zone (name one), a random source (put the number into the change), id() or the order of "
    "a set of objects, the process id, the environment."
)


class ProcessEnvironment(msgspec.Struct, frozen=True):
    """What a process is born with."""

    hash_seed: int
    elsewhere: bool = False

    def __str__(self) -> str:
        text = f"PYTHONHASHSEED={self.hash_seed}"
        return f"{text} in another time zone at another time" if self.elsewhere else text


class Comparison(msgspec.Struct, frozen=True):
    """What came of comparing processes.

    Attributes:
        found: The findings.
        births: The processes, in words.
        world: Whether equal hash seeds gave different answers.
    """

    found: list[Finding]
    births: str
    world: bool


def compare_processes(
    trial: Trial,
    names: tuple[str, str],
    seed: int,
    hash_seeds: Sequence[int],
    hints: dict[str, str],
) -> Comparison:
    """Apply the same changes in fresh processes and compare what came of them.

    Arguments:
        trial: What to apply; ``trial.foreign`` follows where two snapshots are to be compared by
            what they lead to.
        names: Where a process finds the factory and the workload; the second may be "".
        seed: The seed of the changes.
        hash_seeds: One process each, and one more with the first of them.
        hints: Where the author's code calls ``hash`` and ``id``.
    """
    born = [
        ProcessEnvironment(hash_seeds[0]),
        ProcessEnvironment(hash_seeds[0], elsewhere=True),
        *map(ProcessEnvironment, dict.fromkeys(hash_seeds[1:])),
    ]
    text = ", ".join(map(str, born))
    changes = [step.data for step in trial.steps]
    try:
        runs = _run(born, names, seed, changes)
    except FoundError as error:
        return Comparison([error.finding], text, False)
    found: list[Finding] = []
    for birth, lines in zip(born, runs, strict=True):
        drawn = [line.digest for line in lines if line.what == "workload"]
        if drawn and drawn[0] != digest_all(changes):
            found.append(
                Finding(
                    "workload",
                    f"the workload makes other changes of seed {seed} in a process with {birth}",
                    "Draw from the random.Random that it is given and from nothing else; sort "
                    "sets. Otherwise a seed names other changes each time, and no failure can be "
                    "repeated.",
                )
            )
            break
    # Equal hash seeds come first: a difference there explains all others.
    for birth, lines in zip(born[1:], runs[1:], strict=True):
        finding = _compare(trial, hints, (born[0], runs[0]), (birth, lines))
        if finding is not None:
            return Comparison([*found, finding], text, birth.elsewhere)
    return Comparison(found, text, False)


def _compare(
    trial: Trial,
    hints: dict[str, str],
    one: tuple[ProcessEnvironment, list[ChildReply]],
    other: tuple[ProcessEnvironment, list[ChildReply]],
) -> Finding | None:
    advice = _WORLD_ADVICE if other[0].elsewhere else _HASH_ADVICE
    for name in ("id",) if other[0].elsewhere else ("hash", "id"):
        if name in hints:
            advice += f" {name}() is called at {hints[name]}."
    severity: Literal["error", "warning"] = "error"
    left, right = _first_difference(one[1], other[1], "answer")
    if left is not None and right is not None:
        rule, method = "determinism", "apply"
        seen = f"with {one[0]} the answer is {left.shown}, with {other[0]} it is {right.shown}"
    else:
        left, right = _first_difference(one[1], other[1], "snapshot")
        if left is None or right is None:
            return None
        rule, method = "snapshot", "snapshot"
        seen = (
            f"all answers are alike, and with {one[0]} the snapshot is {left.shown}, with "
            f"{other[0]} it is {right.shown}"
        )
        parted = _lead_apart(trial, one[1][-1].data, other[1][-1].data)
        if parted:
            seen += f"; installed, the two lead to different answers: {parted}"
        else:
            severity = "warning"
            advice += (
                " Members compare answers, not snapshots; but snapshots that differ where states "
                "are equal hide those that differ where states are not."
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


def _lead_apart(trial: Trial, one: bytes, other: bytes) -> str:
    """How two states part that are restored from two snapshots; "" where they do not."""
    if not one or not other:
        return ""
    states = trial.fresh(), trial.fresh()
    try:
        states[0].install(io.BytesIO(one))
        states[1].install(io.BytesIO(other))
    except Exception:
        return ""  # check_install tells of it
    left, right = (trial.run(state, trial.foreign) for state in states)
    place = first_difference(left, right)
    if place is None:
        return ""
    step = trial.describe(trial.foreign[place])
    return f"{left[place].shown} and {right[place].shown} for {step}"


# -- processes


def _run(
    born: list[ProcessEnvironment], names: tuple[str, str], seed: int, changes: list[bytes]
) -> list[list[ChildReply]]:
    """What each process told.

    Raises:
        FoundError: one of them died, or time was up.
    """

    def run(birth: ProcessEnvironment) -> list[ChildReply]:
        ahead = CLOCK_AHEAD_SECONDS if birth.elsewhere else 0
        advice = "Nothing that apply, snapshot or install does may end the process."
        try:
            told = answer(
                *("-m", "clusterconsensus.simulation.state_checks.child"),
                given=msgspec.json.encode(Task(names[0], names[1], seed, changes, ahead)),
                timeout=TIMEOUT_SECONDS,
                PYTHONHASHSEED=str(birth.hash_seed),
                TZ="XXX-13:45" if birth.elsewhere else "UTC0",
            )
        except (ChildProcessError, TimeoutError) as error:
            if isinstance(error, TimeoutError):
                advice = "Fewer changes (`changes=`), or a quicker apply."
            seen = f"a process with {birth}, told to apply the changes, {error}"
            raise FoundError(Finding("determinism", seen, advice)) from error
        return [msgspec.json.decode(line, type=ChildReply) for line in told.splitlines()]

    with ThreadPoolExecutor(len(born)) as threads:
        return list(threads.map(run, born))

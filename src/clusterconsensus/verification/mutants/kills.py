"""Runs the check that kills (catches) a mutant, and determines which rule it reports.

``kill`` runs the mutant's cheapest known check. In order of preference, that is a story, journal
scenarios, a targeted check, random core schedules or simulated clusters. Any failure counts as a
kill. The rule is parsed from the failure message, which starts with it if the check knows the rule.
"""

import asyncio
import hashlib
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

from clusterconsensus.simulation.faults import plan
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.runner.subprocesses import answer
from clusterconsensus.verification import stories
from clusterconsensus.verification.cores.fuzz import Schedule
from clusterconsensus.verification.cores.member import Member
from clusterconsensus.verification.cores.network import Network
from clusterconsensus.verification.cores.recorder import Packet
from clusterconsensus.verification.cores.story import StoryError, tell
from clusterconsensus.verification.journals.crash_states import whole_writes
from clusterconsensus.verification.journals.scenarios import DisprovedError, JournalScenario, live
from clusterconsensus.verification.mutants.cluster_checks import CLUSTER_CHECKS
from clusterconsensus.verification.mutants.deploy_checks import DEPLOY_CHECKS
from clusterconsensus.verification.mutants.runtime_checks import RUNTIME_CHECKS
from clusterconsensus.verification.mutants.table import EXPECT, Mutant
from clusterconsensus.verification.mutants.transport_checks import TRANSPORT_CHECKS
from clusterconsensus.verification.mutants.unit_checks import UNIT_CHECKS, quiet
from clusterconsensus.verification.runs import seeds as runs

DRILLS = {**UNIT_CHECKS, **RUNTIME_CHECKS, **TRANSPORT_CHECKS, **CLUSTER_CHECKS, **DEPLOY_CHECKS}
"""The targeted checks by name. Those that need an event loop are async functions."""

ORDER = "K3"

_LABEL = re.compile(r"(?<![\w-])(I-?\d+|[A-Z]\d+[a-z]?): ")
_MENTION = re.compile(r"\((I-\d+|[A-Z]\d+[a-z]?)\b[^()]*\)")

UNLABELLED = (
    ("not idle after", "I-22"),
    ("never becomes idle", "I-22"),
)
"""Failure messages of the core harness that name no rule, and the rule that each implies."""


@dataclass(frozen=True)
class Kill:
    """The result of running a check against a mutant.

    Arguments:
        how: The check that ran, such as ``story NAME``.
        rule: The reported rule, or "" if the mutant survived.
        text: The failure's first line.
        seconds: The duration of the check.
        seeds: The number of seeds or scenarios run; 1 for a story or a targeted check.
    """

    how: str
    rule: str
    text: str
    seconds: float
    seeds: int

    @property
    def is_dead(self) -> bool:
        return bool(self.rule)


class ViolationError(AssertionError):
    """A simulated cluster violated a rule."""

    def __init__(self, violation: seeds.Violation) -> None:
        super().__init__(f"{violation.rule}: {violation.text}")
        self.rule = violation.rule


def rule_of(error: BaseException) -> str:
    """Return the rule that a failure reports."""
    if isinstance(error, ViolationError):
        return error.rule
    text = (str(error).splitlines() or [""])[0]
    found = _LABEL.search(text) or _MENTION.search(text)
    if found:
        return found[1]
    for phrase, rule in UNLABELLED:
        if phrase in text:
            return rule
    if isinstance(error, DisprovedError):
        return "I-21"
    return EXPECT if isinstance(error, StoryError) else type(error).__name__


def kill(mutant: Mutant) -> Kill:
    """Apply the mutant and run the cheapest check known to catch it.

    Raises:
        StaleMutantError: The mutant's diff no longer matches the source.
        ValueError: The mutant names no check.
    """
    one = range(1)
    if mutant.is_order:
        return _kill_by_order(mutant.name if mutant.hunks else "")
    if mutant.story:
        text = (Path(stories.__file__).parent / f"{mutant.story}.txt").read_text()
        return _first(mutant, f"story {mutant.story}", one, lambda _: tell(text))
    if mutant.lives is not None:
        return _first(mutant, f"lives {mutant.lives}", mutant.lives, _live)
    if mutant.drill:
        return _first(mutant, f"drill {mutant.drill}", one, partial(_drill, DRILLS[mutant.drill]))
    if mutant.core_seeds is not None:
        return _first(mutant, f"core seeds {mutant.core_seeds}", mutant.core_seeds, _schedule)
    if mutant.cluster_seeds is not None:
        numbers = mutant.cluster_seeds
        cluster = partial(_cluster, workload=mutant.workload, faults=mutant.faults)
        return _first(mutant, f"cluster seeds {numbers}", numbers, cluster)
    raise ValueError(f"no check is known to catch {mutant.name}")


def _drill(check: Callable[[], object], _: int) -> None:
    if asyncio.iscoroutine(result := check()):
        asyncio.run(result)


def _cluster(seed: int, workload: str | None, faults: tuple[str, ...] | None) -> None:
    if workload == runs.NAME:
        violation = runs.run_plan(runs.short_plan(seed, faults)).violation
    else:
        violation = seeds.run(plan.draw(seed, workload=workload, faults=faults)).violation
    if violation is not None:
        raise ViolationError(violation)


def _schedule(seed: int) -> None:
    Schedule(seed).run()


def _live(number: int) -> None:
    live(JournalScenario(whole_writes), number)


def _first(mutant: Mutant, how: str, numbers: range, attempt: Callable[[int], object]) -> Kill:
    """Call ``attempt`` with each number until one call fails."""
    began = time.perf_counter()
    for count, number in enumerate(numbers, 1):
        try:
            with quiet(), mutant.patch():
                attempt(number)
        except Exception as error:
            seconds = time.perf_counter() - began
            lines = str(error).splitlines() or [""]
            return Kill(how, rule_of(error), lines[0], seconds, count)
    return Kill(how, "", "", time.perf_counter() - began, len(numbers))


# -- determinism

ORDER_SEEDS = range(4)


def order_digest(seeds: range = ORDER_SEEDS) -> str:
    """Return a digest of all messages and output of a few random schedules, in order."""
    digest = hashlib.sha256()
    send = Network.send

    def noted(network: Network, source: Member, target: Member, packet: Packet) -> None:
        digest.update(f"{source} {target} ".encode() + packet.data)
        send(network, source, target, packet)

    with patch.object(Network, "send", noted):
        for seed in seeds:
            schedule = Schedule(seed, tells=True)
            schedule.run()
            digest.update("\n".join(schedule.cluster.transcript.told).encode())
    return digest.hexdigest()


def _kill_by_order(name: str) -> Kill:
    """Compare runs under several values of ``PYTHONHASHSEED``, each in a separate process."""
    began = time.perf_counter()
    program = "from clusterconsensus.verification.mutants import order_under; print(order_under())"
    found: list[str] = []
    for number in range(1, 4):
        output = answer("-c", program.replace("()", f"({name!r})"), PYTHONHASHSEED=str(number))
        found.append(output.decode().strip())
        if found[-1] != found[0]:
            text = f"{ORDER}: the runs with PYTHONHASHSEED 1 and {number} differ"
            seconds = time.perf_counter() - began
            return Kill("runs under several hash seeds", ORDER, text, seconds, number)
    return Kill("runs under several hash seeds", "", "", time.perf_counter() - began, len(found))

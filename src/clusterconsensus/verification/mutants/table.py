"""Parses ``mutants.txt``, the table of deliberate bugs.

A *mutant* is a small diff that introduces a bug into this library, often one that another system
really had. Mutants prove that the checks can fail. An entry looks like this::

    own-copy-before-sync: a master counts its own copy before its disk has it (C-4)
    breaks I-10 D4 I-17 I-21
    caught as I-10 by story one_member, core seeds 0-9
    @@ consensus/master.py Master._commit
    -matches[local.name] = local.log.durable_seq
    +matches[local.name] = local.log.last_seq

A failed ``expect`` command in a story names no rule, which is typical of liveness bugs. Such an
entry has ``caught by`` without ``as RULE``. ``drill`` names a targeted check, and ``lives`` selects
journal scenarios. A line that starts with ``#`` begins a section.
"""

import re
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from clusterconsensus.simulation.runner.patching import Hunk, applied

TEXT = Path(__file__).with_name("mutants.txt")

EXPECT = "expect"
"""Reported instead of a rule when an ``expect`` command of a story fails."""


@dataclass(frozen=True)
class Mutant:
    """A deliberate bug, and the checks known to catch it.

    Arguments:
        name: A unique name in kebab-case.
        what: A one-line description of the bug.
        violates: The rules and invariants of ``docs/internals/protocol.md`` that it breaks.
        hunks: The diff.
        reported: The rule that the failing check reports: one of ``violates``, or ``EXPECT``.
        story: A story that passes without the bug and fails with it.
        core_seeds: Seeds of random core schedules, at least one of which fails.
        lives: Journal scenarios, at least one of which fails. 0 to 2 are scripted, the others
            random.
        drill: The name of a targeted check (in a ``*_checks`` module) that fails.
        cluster_seeds: Seeds of the cluster simulator, at least one of which fails.
        workload: The simulator's workload, or None to let the seed choose.
        faults: The simulator's faults, or None to let the seed choose.
        is_order: Whether the bug makes the run of a core schedule depend on ``PYTHONHASHSEED``.
        section: The heading of the mutant's section.
    """

    name: str
    what: str
    violates: tuple[str, ...]
    hunks: tuple[Hunk, ...]
    reported: str
    story: str = ""
    core_seeds: range | None = None
    lives: range | None = None
    drill: str = ""
    cluster_seeds: range | None = None
    workload: str | None = None
    faults: tuple[str, ...] | None = None
    is_order: bool = False
    section: str = ""

    def patch(self) -> AbstractContextManager[None]:
        """Return a context manager that patches this bug into the library.

        Raises:
            StaleMutantError: On entry, if the diff no longer matches the source.
        """
        return applied(self.hunks)


def read(text: str) -> dict[str, Mutant]:
    """Parse a table of mutants, and return them sorted by name.

    Raises:
        ValueError: An entry is malformed, or a name occurs twice. The message names the line.
    """
    found: dict[str, Mutant] = {}
    section = ""
    for entry in re.finditer(r"(?:.+\n?)+", text):
        lines = entry[0].splitlines()
        if lines[0].startswith("# "):
            section = " ".join(line.removeprefix("# ") for line in lines)
            continue
        try:
            mutant = _mutant(lines, section)
            if mutant.name in found:
                raise ValueError(f"two mutants are called {mutant.name}")
        except ValueError as error:
            number = text.count("\n", 0, entry.start()) + 1
            raise ValueError(f"mutants.txt, line {number}: {error}") from None
        found[mutant.name] = mutant
    return dict(sorted(found.items()))


_HEAD = re.compile(
    r"(?P<name>\S+): (?P<what>.+)\n"
    r"breaks (?P<violates>.+)\n"
    r"caught (?:as (?P<reported>\S+) )?by (?P<ways>.+)"
)


def _mutant(lines: list[str], section: str) -> Mutant:
    head = _HEAD.fullmatch("\n".join(lines[:3]))
    if head is None:
        raise ValueError("a mutant must begin with 'NAME: ...', 'breaks ...' and 'caught by ...'")
    return Mutant(
        head["name"],
        head["what"],
        tuple(head["violates"].split()),
        tuple(_hunks(lines[3:])),
        head["reported"] or EXPECT,
        section=section,
        **dict(map(_way, head["ways"].split(", "))),
    )


def _way(text: str) -> tuple[str, Any]:
    """Parse one item of a ``caught by`` line into a ``Mutant`` field name and its value."""
    seeds = re.fullmatch(r"(core seeds|cluster seeds|lives) (\d+)(?:-(\d+))?", text)
    if seeds:
        return seeds[1].replace(" ", "_"), range(int(seeds[2]), int(seeds[3] or seeds[2]) + 1)
    kind, _, value = text.partition(" ")
    if kind in ("story", "drill", "workload") and value:
        return kind, value
    if kind == "faults" and value:
        return kind, tuple(value.split())
    if text == "hash seeds":
        return "is_order", True
    raise ValueError(f"unknown kind of check: {text!r}")


def _hunks(lines: list[str]) -> list[Hunk]:
    found: list[Hunk] = []
    for line in lines:
        if line.startswith("@@ "):
            path, function = line[3:].split()
            found.append(Hunk(path, function, ()))
        elif found and line[0] in " -+":
            hunk = found.pop()
            found.append(Hunk(hunk.path, hunk.function, (*hunk.lines, line)))
        else:
            raise ValueError(f"a diff line must start with '@@ ', '-', '+' or ' ', not {line!r}")
    if not all(hunk.old for hunk in found):
        raise ValueError("each hunk must contain a line of the original source")
    return found


MUTANTS = read(TEXT.read_text())
"""All mutants by name."""

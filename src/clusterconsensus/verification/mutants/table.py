"""The table of deliberate bugs: ``mutants.txt``, and how it is read.

A *mutant* is a deliberate bug of this library: one line of thought that some other system really
got wrong, as a small diff. It exists to prove that the checks can fail: a suite that kills nothing
is not a suite. In the text it looks like this::

    own-copy-before-sync: a master counts its own copy before its disk has it (C-4)
    breaks I-10 D4 I-17 I-21
    caught as I-10 by story one_member, core seeds 0-9
    @@ consensus/master.py Master._commit
    -matches[local.name] = local.log.durable_seq
    +matches[local.name] = local.log.last_seq

A story that expects something else reports no rule,
as it must where what is lost is progress: then it says ``caught by``. Mutants stand in sections,
each below a line that begins with ``#``.
"""

from __future__ import annotations

import re
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from clusterconsensus.simulation.runner.patching import Hunk, applied

TEXT = Path(__file__).with_name("mutants.txt")

EXPECT = "expect"
"""What a story reports that expects something else, without any rule being named."""


@dataclass(frozen=True)
class Mutant:
    """One deliberate bug and how it is known to die.

    Arguments:
        name: In kebab-case, unique.
        what: The bug, in one line.
        violates: The rules and invariants of ``docs/protocol.md`` that it breaks.
        hunks: The diff.
        reported: The rule that the kill reports: one of ``violates``, or ``EXPECT``.
        story: The name of a story that holds without it and fails with it.
        core_seeds: Seeds of random schedules of bare cores of which one fails.
        lives: Lives of a journal of which one is disproved at some power failure: 0 to 2 are told
            by hand, the others drawn.
        drill: The name of a drill (``unit_checks``) that fails with it.
        cluster_seeds: Seeds of the simulator of whole clusters of which one fails.
        workload: What the clients of these clusters do, if not what is drawn.
        faults: The kinds of trouble they are in, if not what is drawn.
        is_order: It makes the order of things depend on ``PYTHONHASHSEED``: two runs of one seed
            of bare cores differ.
        section: The heading below which it stands.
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
        """The context in which the library has this bug.

        Raises:
            StaleMutantError: on entering: it no longer fits the source that it changes.
        """
        return applied(self.hunks)


def read(text: str) -> dict[str, Mutant]:
    """Mutants by name, sorted.

    Raises:
        ValueError: a line is not understood, or a name occurs twice; it names the line.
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
        raise ValueError("a mutant begins with 'NAME: ...', 'breaks ...' and 'caught by ...'")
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
    """A field of a mutant that says what catches it."""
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
    raise ValueError(f"nothing catches a mutant by {text!r}")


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
            raise ValueError(f"a diff has lines behind '@@ ', '-', '+' or ' ', not {line!r}")
    if not all(hunk.old for hunk in found):
        raise ValueError("a diff needs a line that stands in the source")
    return found


MUTANTS = read(TEXT.read_text())
"""All mutants by name."""

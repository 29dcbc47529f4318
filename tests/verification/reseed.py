"""``python -m tests.verification.reseed``: find new seeds for mutants that are no longer caught.

A mutant that only random schedules catch has one recorded seed. A change to the core's timing or
messages changes the schedule of every seed, so a mutant may then survive, or violate a different
rule, although no check became weaker. This tool runs all such mutants, searches for seeds that
violate the expected rule, and writes them to ``mutants.txt``. If it finds none, either a check
became weaker or the search was too short (``--seeds``).
"""

import argparse
import re
import sys
from dataclasses import replace
from typing import Any

from clusterconsensus.verification.mutants import MUTANTS, Kill, Mutant, kill
from clusterconsensus.verification.mutants.table import TEXT


def spare(mutant: Mutant) -> Kill:
    """Run a mutant's check on the unmodified code, where it must pass."""
    return kill(replace(mutant, hunks=()))


def kind_of(mutant: Mutant) -> str:
    """Which seeds catch it, as its field is called; empty if none do."""
    if mutant.core_seeds is not None:
        return "core_seeds"
    return "" if mutant.cluster_seeds is None else "cluster_seeds"


def is_caught(mutant: Mutant) -> bool:
    """Whether its seeds catch it, and nothing without it. The rule must be the expected one, unless
    a story is there to tell that."""
    seeded = replace(mutant, story="")
    found = kill(seeded)
    by_its_rule = found.rule == mutant.reported or (found.is_dead and mutant.story)
    return bool(by_its_rule) and not spare(seeded).is_dead


def search(mutant: Mutant, kind: str, seeds: int) -> int | None:
    """The first seed that catches it."""
    for seed in range(seeds):
        only: dict[str, Any] = {kind: range(seed, seed + 1)}
        if is_caught(replace(mutant, **only)):
            return seed
    return None


def write(name: str, kind: str, seed: int) -> None:
    """Put a seed into the text of a mutant."""
    seeds = rf"(^{re.escape(name)}: .*\n.*\n.*{kind.replace('_', ' ')}) [\d-]+"
    text, count = re.subn(seeds, rf"\g<1> {seed}", TEXT.read_text(), flags=re.MULTILINE)
    if count != 1:
        raise LookupError(f"{TEXT} does not name {name} with {kind}")
    TEXT.write_text(text)


def main() -> int:
    """Try all, mend what can be mended; 1 if something is left."""
    parser = argparse.ArgumentParser("python -m tests.verification.reseed", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1_000, help="how many are tried for each")
    parser.add_argument("names", nargs="*", help="of mutants, if not all")
    options = parser.parse_args()
    seeds, left = options.seeds, 0
    for name in options.names or MUTANTS:
        mutant = MUTANTS[name]
        kind = kind_of(mutant)
        if not kind or is_caught(mutant):
            continue
        seed = search(mutant, kind, seeds)
        if seed is None:
            left += 1
            print(f"{name}: none of {seeds} seeds catches it by {mutant.reported}")
        else:
            write(name, kind, seed)
            print(f"{name}: {kind} {seed}")
    return min(left, 1)


if __name__ == "__main__":
    sys.exit(main())

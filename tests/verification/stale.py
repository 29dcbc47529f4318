"""``python -m tests.verification.stale``: list the mutants that no longer apply to the source.

The tool runs no mutant and takes a few seconds. If a mutant's lines moved to another function, it
prints the new location, and ``--follow`` writes that to ``mutants.txt``. For the other mutants it
prints the most similar lines; edit those mutants by hand.
"""

import argparse
import sys
from collections.abc import Iterator
from difflib import get_close_matches

from clusterconsensus.simulation.runner.patching import (
    SOURCE,
    Hunk,
    StaleMutantError,
    changed,
    find,
    source,
)
from clusterconsensus.verification.mutants.table import MUTANTS, TEXT, Mutant

Place = tuple[str, str]
"""Path and function."""


def places() -> Iterator[Place]:
    """Every function of the library."""
    for path in sorted(SOURCE.rglob("*.py")):
        name = str(path.relative_to(SOURCE))
        yield from ((name, function) for function in source(name).functions)


def lines_of(place: Place) -> list[str]:
    path, function = place
    return source(path).function(function) if (SOURCE / path).exists() else []


def misplaced(mutant: Mutant) -> Iterator[Hunk]:
    """Its hunks whose lines do not stand where they say."""
    for hunk in mutant.hunks:
        if len(list(find(hunk.old, lines_of((hunk.path, hunk.function))))) != 1:
            yield hunk


def moved_to(hunk: Hunk) -> Place | None:
    """Where its lines stand now, if one place is the best."""
    found = [place for place in places() if len(list(find(hunk.old, lines_of(place)))) == 1]
    name = hunk.function.rpartition(".")[2]
    for best in (
        [place for place in found if place[1].rpartition(".")[2] == name],
        [place for place in found if place[0] == hunk.path],
        found,
    ):
        if best:
            return best[0] if len(best) == 1 else None
    return None


def closest(hunk: Hunk) -> str:
    """The line most like its first one, in this function or in others of its name or module."""
    name = hunk.function.rpartition(".")[2]
    near = {
        line.strip(): place
        for place in places()
        if place[0] == hunk.path or place[1].rpartition(".")[2] == name
        for line in lines_of(place)
    }
    found = get_close_matches(hunk.old[0].strip(), near, 1)
    return f"{' '.join(near[found[0]])}: {found[0]}" if found else "nothing"


def follow(mutant: Mutant, hunk: Hunk, place: Place) -> None:
    """Write the new place of a hunk into the text."""
    before, name, after = TEXT.read_text().partition(f"\n{mutant.name}: ")
    old = "\n".join((f"@@ {hunk.where}", *hunk.lines))
    new = "\n".join((f"@@ {' '.join(place)}", *hunk.lines))
    TEXT.write_text(before + name + after.replace(old, new, 1))


def main() -> int:
    """Tell all that are stale; 1 if some are left."""
    parser = argparse.ArgumentParser(prog="python -m tests.verification.stale", description=__doc__)
    parser.add_argument("--follow", action="store_true", help="write new places into mutants.txt")
    follows = parser.parse_args().follow
    left = 0
    for mutant in MUTANTS.values():
        try:
            changed(mutant.hunks)
        except StaleMutantError as error:
            hunks = list(misplaced(mutant))
            new = {hunk: moved_to(hunk) for hunk in hunks}
            for hunk, place in new.items():
                if place is None:
                    print(f"{mutant.name}: {error}\n  closest: {closest(hunk)}")
                else:
                    print(f"{mutant.name}: {hunk.where} is {' '.join(place)}")
                    if follows:
                        follow(mutant, hunk, place)
            if not hunks:
                print(f"{mutant.name}: {error}")
            left += not (follows and hunks and all(new.values()))
    print(f"{left} of {len(MUTANTS)} deliberate bugs are stale")
    return min(left, 1)


if __name__ == "__main__":
    sys.exit(main())

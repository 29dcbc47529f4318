"""Plant one-line bugs in function bodies, and list those that the given tests do not notice.

No file is modified, so processes that a test starts run the original code. A timeout counts as
noticed. Exit status: 0 all were noticed; 1 some survived or were uncovered; 2 the run failed.
"""

import argparse
import os
import random
import sys
from pathlib import Path

import pytest

from tools.mutation.kinds import KINDS
from tools.mutation.mutants import mutants_of
from tools.mutation.runner import UNNOTICED, Runner


def main():
    parser = argparse.ArgumentParser("python -m tools.mutation", description=__doc__)
    add = parser.add_argument
    add("sources", nargs="+", type=Path, help="files or directories to mutate")
    add("--tests", nargs="+", required=True, help="test files, directories or ids")
    add("--kind", nargs="+", choices=KINDS, help="run only the mutants of these kinds")
    add("--sample", type=int, metavar="N", help="number of mutants (default: all)")
    add("--seed", type=int, default=0, help="seed of the sample (default 0)")
    add("--budget", type=float, default=10, metavar="S", help="seconds per mutant (default 10)")
    add("--retry", type=Path, metavar="FILE", help="run only the survivors in this earlier output")
    options = parser.parse_args()
    mutants = [
        mutant
        for source in options.sources
        for path in (sorted(source.rglob("*.py")) if source.is_dir() else [source])
        for mutant in mutants_of(path.resolve())
    ]
    total = len(mutants)
    if options.kind:
        mutants = [each for each in mutants if any(KINDS[kind](each) for kind in options.kind)]
    if options.retry:
        lines = options.retry.read_text().splitlines()
        wanted = {line.partition(" ")[2] for line in lines if line.startswith(UNNOTICED)}
        mutants = [mutant for mutant in mutants if str(mutant) in wanted]
    if options.sample is not None and options.sample < len(mutants):
        chosen = random.Random(options.seed).sample(range(len(mutants)), options.sample)
        mutants = [mutants[index] for index in sorted(chosen)]
    if not mutants:
        parser.error("no mutants were selected")
    os.nice(5)
    runner = Runner(mutants, options.budget)
    if pytest.main(["-qq", "--tb=line", "-p", "no:cacheprovider", *options.tests], [runner]):
        return 2
    counts = ", ".join(f"{count} {verdict}" for verdict, count in runner.counts.most_common())
    print(f"{len(mutants)} of {total} mutants: {counts}")
    return int(any(runner.counts[verdict] for verdict in UNNOTICED))


if __name__ == "__main__":
    sys.exit(main())

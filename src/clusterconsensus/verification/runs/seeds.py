"""``python -m clusterconsensus.verification.runs.seeds FIRST [COUNT]``: run some seeds."""

import sys
from collections import Counter
from unittest.mock import patch

from msgspec.structs import replace

from clusterconsensus.machine.cells import switch
from clusterconsensus.runtime.execution import fork
from clusterconsensus.settings import KIB
from clusterconsensus.simulation.faults.plan import Plan, draw
from clusterconsensus.simulation.report.recording import Recorder
from clusterconsensus.simulation.runner.seeds import Result, run
from clusterconsensus.verification.runs.workload import ChainWorkload

NAME = "chain"
"""The name of this workload in ``mutants.txt``."""

REQUIRED = (
    "bulk write",
    "call from outside ok",
    "change on a class's line",
    "group split",
    "handed over",
    "record in parts",
    "repeated request after a fail-over",
    "request of a closed session",
    "restored",
    "retired data erased",
    "run ended early",
    "run overtaken",
    "snapshot installed",
    "unfinished record discarded",
)
"""The keys of ``Result.sometimes`` that a long search must reach."""


def short_plan(seed: int, faults: tuple[str, ...] | None = None) -> Plan:
    """Return a quick plan in which runs overlap, and parts and snapshots are frequent."""
    plan = draw(seed, members=3, seconds=2.0, faults=faults, workload="own")
    settings = replace(
        plan.settings, max_batch_bytes=2 * KIB, snapshot_entries=20, chunk_bytes=16 * KIB
    )
    return replace(plan, clients=3, burst=4, pause_seconds=0.2, settings=settings)


def run_plan(plan: Plan, recorder: Recorder | None = None) -> Result:
    """Run a plan, with limits that its small records reach."""
    with (
        patch.object(switch, "IS_ON", True),
        patch.multiple(fork, BULK_BYTES=4 * KIB, RUN_BYTES=16 * KIB),
    ):
        return run(plan, workload=ChainWorkload(plan.seed), recorder=recorder)


def main(first: int, count: int = 1) -> int:
    """Print each violation and the rare paths, and return the exit status."""
    sometimes = Counter[str]()
    status = 0
    for seed in range(first, first + count):
        result = run_plan(draw(seed, workload="own"))
        sometimes.update(result.sometimes)
        print(f"seed {seed} ({result.real_seconds:.1f} s): {result.violation or 'ok'}", flush=True)
        status |= result.violation is not None
    print({name: sometimes[name] for name in REQUIRED})
    return status


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))

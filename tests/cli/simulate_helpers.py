"""Shared helpers for the tests of ``clusterconsensus simulate``."""

import json
import os
import subprocess
import sys
from typing import Any

import msgspec
import pytest

from clusterconsensus.cli import main
from clusterconsensus.simulation.faults.plan import Plan
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.runner.options import lost
from clusterconsensus.simulation.runner.seeds import Result
from tests.harness.processes import Process

QUICK = ["--members", "3", "--seconds", "1", "--faults", "cut,loss,kill"]
FRAGILE = [
    *("--members", "3", "--seconds", "2", "--workload", "counter"),
    *("--faults", "kill-master,kill,loss"),
    *("--first-seed", "1"),
]
"""Options under which any re-election exposes the injected bug. The first seed shrinks quickly."""

PLANTED = "promise-only-in-memory"


def run(*arguments: str) -> int:
    """Run ``simulate`` in this process and return its exit status."""
    return main(["simulate", "--jobs", "1", *arguments])


def lines_of(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines()]


def pretend(monkeypatch: pytest.MonkeyPatch, **changes: Any) -> None:
    """Make every seed end with the given result."""

    def pretended(plan: Plan, **_: object) -> Result:
        return msgspec.structs.replace(lost(plan, "", ""), violation=None, **changes)

    monkeypatch.setattr(seeds, "run", pretended)


def child(*arguments: str, **environment: str) -> Process:
    return Process(
        [sys.executable, "-m", "clusterconsensus", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
        is_group=True,
    )


def first_failure(text: str) -> list[str]:
    """Return the commands that replay the first failure, the unminimized one first."""
    return [
        line.split(None, 1)[1]
        for line in text.splitlines()
        if line.startswith(("  replay: ", "  smaller: "))
    ]

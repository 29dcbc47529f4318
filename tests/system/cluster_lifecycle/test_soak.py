"""A short soak; ``python -m tests.system.cluster_lifecycle.soak --minutes 20`` is a long one."""

import os
import random
import subprocess
import sys

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE
from tests.support.searches import IS_FULL, how_many
from tests.system.cluster_lifecycle.children import with_source

SEED = how_many(1, random.randrange(1, 1_000_000), "CLUSTERCONSENSUS_SOAK_SEED")
MINUTES = os.environ.get("CLUSTERCONSENSUS_SOAK_MINUTES", "0.2" if IS_FULL else "")
LIMIT_SECONDS = 60 * float(MINUTES or 0) + 6 * PATIENCE


@pytest.mark.search
@pytest.mark.skipif(not MINUTES, reason="`make search` has a soak")
@pytest.mark.timeout(LIMIT_SECONDS)
def test_cluster_under_continuous_faults_loses_no_writes() -> None:
    """In a process of its own, which ends by itself: its disks are gone with it."""
    found = run_process(
        [
            sys.executable,
            "-m",
            "tests.system.cluster_lifecycle.soak",
            "--minutes",
            MINUTES,
            "--seed",
            str(SEED),
        ],
        cwd=ROOT,
        env=with_source(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=LIMIT_SECONDS,
    )
    print(found.stdout)
    assert found.returncode == 0, f"seed {SEED}"

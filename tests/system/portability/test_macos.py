"""A sample of the tests under the imitation of macOS. ``macos/run make test`` runs all of them."""

import sys
from pathlib import Path

import pytest

from tests.harness.commands import process_output
from tests.harness.processes import ROOT, Process
from tests.support.namespaces import has_namespaces

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not has_namespaces(), reason="needs Linux and root"),
    pytest.mark.needs("mount", "ps"),
]

RUN = Path(__file__).with_name("macos") / "run"

SAMPLE = [
    "cli/test_lock_command.py::test_command_gets_its_grace_period_when_the_lock_is_broken",
    "harness/test_harness.py",
    "jobs/test_replacement.py::test_tick_that_hangs_fails_and_the_successor_runs_the_next",
    "store/shared/test_existing_state.py",
    "storage/test_files.py",
    "store/test_from_env.py::test_client_uses_the_socket_of_serve",
    "transport/test_unix_paths.py",
    "transport/test_wildcards.py::test_port_zero_is_free_in_both_families",
]


def test_imitation_hides_linux():
    program = "import os, sys; print(sys.platform, os.listdir('/proc'), hasattr(os, 'fdatasync'))"
    assert process_output([RUN, sys.executable, "-c", program]) == b"darwin [] False\n"


def test_sample_passes(tmp_path):
    command = [RUN, sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--tb=short"]
    tests = [f"tests/{each}" for each in SAMPLE]
    with Process([*command, *tests], tmp_path / "log", is_group=True, cwd=ROOT) as run:
        assert run.wait() == 0, run.logged(20_000)

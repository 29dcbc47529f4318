"""``serve`` obeys SIGTERM while its disk is stuck."""

import os
import sys
from contextlib import closing

import pytest

from tests.harness.commands import run_process
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE

PROGRAM = """
import os, signal, sys, threading
from clusterconsensus.cli import main
from clusterconsensus.cli.commands import serve
from clusterconsensus.storage.journal import Journal

def stuck(*arguments, **options):
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

setattr(Journal, sys.argv[1], stuck)
serve.STOP_SECONDS = 0.1
sys.modules["clusterconsensus.runtime.exit_deadline"].LOG_SECONDS = 60
sys.exit(main(sys.argv[2:]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("stuck_call", ["open", "put"])
def test_sigterm_ends_serve_during_startup_and_during_a_write(tmp_path, stuck_call):
    with closing(Ports()) as ports:
        options = ["--name=a", f"--members=a={ports.take()}", f"--client={ports.take()}"]
        done = run_process(
            [sys.executable, "-c", PROGRAM, stuck_call, "serve", *options, "--directory", tmp_path],
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            env=os.environ | {"CLUSTERCONSENSUS_COMPILED": "0"},
        )
    assert done.returncode == 1
    assert "shutdown timed out" in done.stderr

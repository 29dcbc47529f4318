"""``serve`` leaves it to the supervisor how long a state on disk may take to start and to stop."""

import signal
import sys
from contextlib import closing, contextmanager

import pytest

from tests.harness.ports import Ports
from tests.harness.processes import Process
from tests.harness.waiting import until
from tests.harness.web import fetch
from tests.support.patience import PATIENCE

PROGRAM = """
import sys, threading
from clusterconsensus.cli import main
from clusterconsensus.cli.commands import serve
from tests.runtime.disk_state.states import Ledger

method, seconds, *options = sys.argv[1:]

def slow(self, *arguments):
    print("waiting in", method, flush=True)
    threading.Event().wait(float(seconds))
    getattr(Ledger, method)(self, *arguments)

Slow = type("Slow", (Ledger,), {method: slow})
serve.STOP_SECONDS = 0.5
sys.modules["clusterconsensus.runtime.exit_deadline"].LOG_SECONDS = 60
sys.exit(main(["serve", "--state=__main__:Slow", "--cluster=shop", "--name=a", *options]))
"""


@pytest.fixture
def serve(tmp_path):
    """Runs a member whose state waits in a method. Gives its process and the URL of ``/livez``."""
    with closing(Ports()) as ports:
        probes = ports.take()
        options = [f"--members=a={ports.take()}", f"--client={ports.take()}", f"--probes={probes}"]

        @contextmanager
        def serve(method, seconds):
            command = [sys.executable, "-c", PROGRAM, method, str(seconds), *options]
            with Process([*command, f"--directory={tmp_path / 'a'}"], tmp_path / "log") as process:
                yield process, f"http://{probes}/livez"

        yield serve


def wait_for_line(process, text):
    until(lambda: text in process.logged(), text)


@pytest.mark.essential
def test_clean_stop_outlasts_the_limit(serve):
    with serve("close", 1.5) as (process, _):
        wait_for_line(process, "became master")
        wait_for_line(process, " started: ")
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE) == 0
        assert "stopped cleanly" in process.logged()


@pytest.mark.slow
def test_second_signal_ends_a_stop_that_hangs(serve):
    with serve("close", 1000) as (process, _):
        wait_for_line(process, " started: ")
        process.send_signal(signal.SIGTERM)
        wait_for_line(process, "waiting in close")
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE) == -signal.SIGTERM


@pytest.mark.slow
def test_member_is_alive_during_a_long_start_and_a_signal_ends_that(serve):
    with serve("open", 1000) as (process, livez):
        wait_for_line(process, "waiting in open")
        assert fetch(livez) is not None
        process.send_signal(signal.SIGTERM)
        assert process.wait(PATIENCE) == 1
        assert "shutdown timed out" in process.logged()

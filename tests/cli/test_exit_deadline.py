"""``serve`` obeys SIGTERM while its disk is stuck, or its closing snapshot is slow."""

import os
import sys
from contextlib import closing

import pytest

from clusterconsensus import Machine, Settings, sync
from tests.harness.commands import run_process
from tests.harness.processes import ROOT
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


SLOW_SNAPSHOT = """
import os, signal, sys, threading, time
from clusterconsensus.cli import main
from clusterconsensus.cli.commands import serve
from clusterconsensus.runtime import replicated_data
from clusterconsensus.runtime.snapshots import snapshotter
from clusterconsensus.storage.snapshot_store import SnapshotStore

aclose, how = snapshotter.Snapshotter.aclose, sys.argv[1]

def endless_steps(*_):
    while True:
        time.sleep(60 if how == "blocked step" else 0.01)
        yield

async def slow_close(self, *, take):
    if how == "stuck disk":
        SnapshotStore.write = lambda *_: threading.Event().wait()
    else:
        replicated_data.snapshot_steps = endless_steps
    await aclose(self, take=take)

def stop_when_applied(self, take_if_due=snapshotter.Snapshotter.take_if_due):
    take_if_due(self)
    if self._applier.applied > self._baseline_seq:
        snapshotter.Snapshotter.take_if_due = take_if_due
        os.kill(os.getpid(), signal.SIGTERM)

snapshotter.Snapshotter.aclose = slow_close
snapshotter.Snapshotter.take_if_due = stop_when_applied
serve.STOP_SECONDS = 60 if how == "many steps" else 3
snapshotter.CLOSING_SECONDS = 59 if how == "many steps" else 0.1
sys.modules["clusterconsensus.runtime.exit_deadline"].LOG_SECONDS = 60
sys.exit(main(sys.argv[2:]))
"""


class Counter(Machine):
    count: int = 0

    def add(self) -> None:
        self.count += 1


def member_in(directory, address):
    return sync.Participant(
        cluster="c",
        member="a",
        members={"a": address},
        state=Counter(),
        directory=directory,
        settings=Settings(snapshot_on_close=False),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "status", "texts"),
    [
        ("many steps", 0, ["abandoned the closing snapshot", "stopped cleanly"]),
        ("blocked step", 0, ["the closing snapshot is slow", "without a clean close"]),
        ("stuck disk", 1, ["the disk may be slow or stuck"]),
    ],
)
def test_slow_closing_snapshot_is_a_failure_only_if_the_disk_is_stuck(tmp_path, how, status, texts):
    with closing(Ports()) as ports:
        address = ports.take()
        options = ["--name=a", f"--members=a={address}", f"--client={ports.take()}"]
        options += ["--cluster=c", f"--state={__name__}:Counter", "--directory", tmp_path]
        with member_in(tmp_path, address) as earlier:
            earlier.call(Counter.add)
        done = run_process(
            [sys.executable, "-c", SLOW_SNAPSHOT, how, "serve", *options],
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            cwd=ROOT,
        )
        with member_in(tmp_path, address) as later:
            assert later.read(lambda state: state.count) == 1
    assert done.returncode == status, done.stderr
    assert [text for text in texts if text in done.stderr] == texts
    assert ("stopped cleanly" in done.stderr) == (how == "many steps")
    assert ("the disk" in done.stderr) == bool(status)

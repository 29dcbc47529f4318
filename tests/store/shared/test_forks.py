"""A worker's child keeps nothing of its parent, whether that started the member or attached."""

import contextlib
import json
import sys
from pathlib import Path

import pytest

from clusterconsensus import Settings, sync
from tests.harness.commands import run_process
from tests.participant.helpers import Ports
from tests.store.shared.helpers import stop_member
from tests.support.patience import PATIENCE

WORKER = Path(__file__).with_name("forking_worker.py")


@pytest.mark.slow
@pytest.mark.parametrize("shared", ["process", True])
@pytest.mark.parametrize("role", ["starts", "attaches"])
def test_child_drops_the_connections_of_its_parent_and_leaves_its_locks(tmp_path, role, shared):
    """A connection that lives on in a child would keep the member from seeing its worker exit."""
    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(contextlib.closing(Ports()))
        options = {"members": {"a": ports.take()}, "directory": str(tmp_path), "shared": shared}
        stack.callback(stop_member, tmp_path)
        if role == "attaches":
            settings = Settings(submit_timeout_seconds=120)
            stack.enter_context(sync.Store("a", **options, settings=settings)).get("ready")
        command = [sys.executable, "-W", "ignore", WORKER, json.dumps(options)]
        done = run_process(command, capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr
    assert [json.loads(line) for line in done.stdout.splitlines()] == [
        {"async child keeps": 0},
        {"async parent": [True, True]},
        {"blocking child keeps": 0},
        {"blocking child": [4, False]},
        {"blocking parent": [True, True, [1, 2, 3, 5]]},
    ]

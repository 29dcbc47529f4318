"""Successful calls leave no cyclic garbage in a member, where it causes full collections."""

import contextlib
import gc
import json
import sys
from collections import Counter

import pytest

from clusterconsensus import sync
from tests.harness.processes import PIPES, ROOT, Process
from tests.participant.helpers import Ports
from tests.store.shared.lines import record_http, wait_for_line
from tests.support.garbage import left_in_cycles
from tests.support.patience import PATIENCE

REPEATS = 100


def lock(store):
    with store.lock("lock"):
        pass


def consume(store):
    queue = store.queue("queue")
    queue.put("entry")
    with queue.take():
        pass


def watch(store):
    with store.watch("watched") as events:
        store.put("watched", "")
        next(events)


CALLS = {
    "get": lambda store: store.get("key"),
    "local get": lambda store: store.get("key", consistency="local"),
    "range": lambda store: store.range("k"),
    "put": lambda store: store.put("key", "value", ttl=600),
    "large put": lambda store: store.put("large", bytes(200_000)),
    "add": lambda store: store.counter("counter", ttl=600).add(),
    "lock": lock,
    "consume": consume,
    "watch": watch,
}


def work(directory, members):
    """Attach to the member, and repeat each call that the standard input names."""
    with (
        sync.Store("a", members=json.loads(members), directory=directory, shared=True) as store,
        pytest.MonkeyPatch.context() as patch,
    ):
        wait_for_line(store, record_http(patch))
        for name in sys.stdin:
            for _ in range(REPEATS):
                CALLS[name.strip()](store)
            print("done", flush=True)


@pytest.mark.slow
def test_repeated_calls_leave_no_cycles_in_the_members(tmp_path):
    with contextlib.ExitStack() as stack:
        gc.freeze()  # or an earlier test's member would count if it became unreachable meanwhile
        stack.callback(gc.unfreeze)
        ports = stack.enter_context(contextlib.closing(Ports()))
        members = {name: ports.take() for name in "abc"}
        for name in "bca":
            options = {"members": members, "directory": tmp_path / name, "shared": name == "a"}
            store = stack.enter_context(sync.Store(name, **options))
        store.put("key", "", timeout=PATIENCE)
        program = f"import sys, {__name__} as test; test.work(*sys.argv[1:])"
        command = [sys.executable, "-c", program, tmp_path / "a", json.dumps(members)]
        worker = stack.enter_context(Process(command, cwd=ROOT, text=True, **PIPES))
        for name in CALLS:
            with left_in_cycles(object) as garbage:
                print(name, file=worker.stdin, flush=True)
                assert worker.stdout.readline() == "done\n"
            kinds = Counter(type(each).__name__ for each in garbage)
            assert len(garbage) < REPEATS, (name, kinds)
        worker.finish()

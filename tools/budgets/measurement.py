"""Measures the Python calls of one operation, in all processes together.

A worker on a follower's host makes one operation at a time. Each sample lasts until all processes
sleep, so it includes later work such as commit notices. A job is one ``put`` into a queue, and its
way through one of two waiting consumers. A task is the same for ``django.tasks``, and a
``jobs-task`` for ``@jobs.task``. A ``remote-`` operation is that of a ``sync.StoreClient`` that has
the addresses of all members, a follower's first.

The calls of a ``Machine`` follow each other without a pause; see ``stream``.
"""

import contextlib
import itertools
import json
import os
import sys
from collections import Counter

from tests.harness.commands import LONG_SECONDS, run_process
from tests.harness.processes import ROOT
from tools.budgets.cluster import NAMES, Cluster, MeasurementError

STREAMS = ("call", "concurrent-call", "records", "omitted-fields")
"""The operations on a ``Machine``."""
SHARED = ("get", "put", "increment", "lock", "job", "task", "jobs-task")
REMOTE = ("remote-get", "remote-put", "remote-increment", "remote-lock")
OPERATIONS = (*SHARED, *REMOTE, *STREAMS)
WARM_UPS = 3
SAMPLES = 25


def measure(operations):
    """Return the calls of each operation by function, from a new cluster."""
    calls = {}
    with _steady_scheduling():
        for kind in (SHARED, REMOTE):
            if chosen := [each for each in operations if each in kind]:
                calls |= _measure_store(chosen, is_remote=kind is REMOTE)
        return calls | {each: _measure_stream(each) for each in operations if each in STREAMS}


def _measure_stream(operation):
    command = [sys.executable, "-m", "tools.budgets.stream", operation]
    variables = os.environ | {"PYTHONHASHSEED": "0"}
    done = run_process(
        command, cwd=ROOT, env=variables, capture_output=True, text=True, timeout=LONG_SECONDS
    )
    if done.returncode:
        raise MeasurementError(f"the stream of {operation!r} failed: {done.stderr}")
    return Counter(json.loads(done.stdout))


def _measure_store(operations, *, is_remote):
    with contextlib.ExitStack() as stack:
        cluster = Cluster(stack, is_remote=is_remote)
        master = cluster.master()
        follower = min(set(NAMES) - {master})
        worker, calls = cluster.add_worker(follower, "caller"), {}
        for operation in sorted(operations, key=OPERATIONS.index):
            if operation in ("job", "task", "jobs-task"):
                for _ in range(2):
                    consumer = cluster.add_worker(follower, f"consumers of a {operation}")
                    cluster.ask(consumer, f"consume {operation}")
            calls[operation] = _usual_calls(cluster, worker, operation)
        if cluster.ask(worker, "waiting jobs"):
            raise MeasurementError("the consumers did not finish all jobs")
        if cluster.master() != master:
            raise MeasurementError("the master changed during the measurement")
        return calls


def _usual_calls(cluster, worker, operation):
    """Add up each role's sample at the lower quartile, because timers add calls to some."""
    readings = []
    for _ in range(WARM_UPS + SAMPLES):
        cluster.ask(worker, operation)
        cluster.wait_until_idle()
        readings.append({each: each.read() for each in cluster.probes})
    calls = Counter()
    for probes in cluster.roles.values():
        samples = sorted(
            itertools.pairwise(readings[WARM_UPS - 1 :]),
            key=lambda pair: sum(pair[1][each][0] - pair[0][each][0] for each in probes),
        )
        before, after = samples[SAMPLES // 4]
        for each in probes:
            calls += each.by_function(before[each], after[each])
    return calls


@contextlib.contextmanager
def _steady_scheduling():
    """Use one CPU without preemption at wake-ups, so that messages arrive in a stable order."""
    cpus, policy, priority = os.sched_getaffinity(0), os.sched_getscheduler(0), os.sched_getparam(0)
    os.sched_setaffinity(0, [max(cpus)])
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    try:
        yield
    finally:
        os.sched_setscheduler(0, policy, priority)
        os.sched_setaffinity(0, cpus)

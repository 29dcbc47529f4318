"""The subprocess of the determinism check, which applies changes and reports the results.

``determinism`` starts this module with ``python -m``. It reads a ``Task`` as JSON from standard
input and writes one ``ChildReply`` per line to standard output. The state machine's own output goes
to standard error.
"""

import contextlib
import os
import sys
import time

import msgspec

from clusterconsensus.machine.loading import load_state, load_workload
from clusterconsensus.simulation.disk_states import Scratch, content_of
from clusterconsensus.simulation.state_checks.apply import draw, perform, place_in_log
from clusterconsensus.simulation.state_checks.findings import shown
from clusterconsensus.simulation.state_checks.forked_class import as_replicated
from clusterconsensus.simulation.state_checks.messages import ChildReply, Task, digest, digest_all
from clusterconsensus.state import DiskState

MAX_SNAPSHOT_BYTES = 16 * 1024 * 1024
"""If the final snapshot is larger than this, only its digest is sent."""


def _set_clock_ahead(seconds: int) -> None:
    """Shift ``time.time`` and ``time.time_ns``. Call this before importing the user's modules, so
    that ``from time import time`` is affected too.
    """
    now, now_ns = time.time, time.time_ns
    time.time = lambda: now() + seconds
    time.time_ns = lambda: now_ns() + seconds * 1_000_000_000


def main() -> None:
    """Execute the task from standard input."""
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)

    def reply(line: ChildReply) -> None:
        output.write(msgspec.json.encode(line) + b"\n")

    task = msgspec.json.decode(sys.stdin.buffer.read(), type=Task)
    if task.clock_ahead_seconds:
        _set_clock_ahead(task.clock_ahead_seconds)
    loaded = load_state(task.state)
    if task.workload:
        own = draw(load_workload(task.workload), loaded, task.seed, len(task.changes))
        reply(ChildReply("workload", 0, digest_all(own)))
    scratch = Scratch()
    state = scratch.open(as_replicated(loaded.factory(), loaded.codec))
    steps = place_in_log(task.changes, task.seed, task.version)
    every = max(1, len(steps) // 10)
    for number, step in enumerate(steps, 1):
        answer = perform(state, loaded.codec, step)
        reply(ChildReply("answer", number, digest(answer.outcome), answer.shown))
        if number % every == 0 or number == len(steps):
            snapshot: object = None
            with contextlib.suppress(Exception):  # check_snapshot reports it
                snapshot = content_of(state)
            if isinstance(snapshot, bytes):
                fits = number == len(steps) and len(snapshot) <= MAX_SNAPSHOT_BYTES
                data = snapshot if fits and not isinstance(state, DiskState) else b""
                reply(ChildReply("snapshot", number, digest(snapshot), shown(snapshot), data))
    scratch.clear()
    output.close()


if __name__ == "__main__":
    main()

"""The application, with the settings in ``BENCH_SETTINGS`` and its files in ``BENCH_DIRECTORY``."""

import fcntl
import json
import os
import time
from pathlib import Path

from celery import Celery

STARTS = Path(os.environ["BENCH_DIRECTORY"], "starts")
"""Has a line of ``LINE_BYTES`` for each run of a task: its number, and when it started."""
LINE_BYTES = 30
GATE = STARTS.with_name("gate")

app = Celery(task_acks_late=True, task_reject_on_worker_lost=True)
app.conf.update(json.loads(os.environ["BENCH_SETTINGS"]))
_starts = os.open(STARTS, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600)


def record_start(number: int) -> int:
    os.write(_starts, b"%9d %19.6f\n" % (number, time.monotonic()))
    return number


with_result = app.task(record_start, name="with_result")
without_result = app.task(record_start, name="without_result", ignore_result=True)


@app.task(ignore_result=True)
def hold() -> None:
    """Append a byte to the gate, and wait until the caller unlocks it."""
    with open(GATE, "ab", buffering=0) as gate:
        gate.write(b".")
        fcntl.flock(gate, fcntl.LOCK_SH)

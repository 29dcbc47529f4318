"""Further tasks for ``broker_app``, for the result backend's tests with real workers."""

import os
import signal
import time

from billiard.pool import Worker
from celery import signals

from clusterconsensus.celery import chords
from tests.celery_adapter.broker_app import HOME, app, write

chords.TAKEOVER_SECONDS = 0


@app.task(name="echo", bind=True)
def echo(self, value):
    self.update_state(state="PROGRESS", meta={"done": 1})
    return value


@app.task(name="repeat")
def repeat(text, count):
    return text * count


@app.task(name="fail")
def fail(length):
    raise LookupError("x" * length)


@app.task(name="spawn", bind=True)
def spawn(self, count):
    self.request.children.extend([app.AsyncResult("x" * 1000)] * count)
    self.update_state(state="PROGRESS")
    return count


@app.task(name="undo")
def undo(request, error, traceback):
    write(f"undo-{app.AsyncResult('last').state}")


@signals.before_task_publish.connect
def die_at_the_first_callback(sender, **_):
    if sender == "count" and not (HOME / "killed").exists():
        (HOME / "killed").touch()
        if (HOME / "kill-worker").exists():
            os.killpg(0, signal.SIGKILL)  # each worker has a process group of its own
        os.kill(os.getpid(), signal.SIGKILL)


def hold_the_lock_until_killed(self, completed, poll=Worker._ensure_messages_consumed):
    """Widen a race: an exiting process takes its pool's lock just when SIGKILL follows SIGTERM."""
    if (HOME / "widen-race").exists() and self.on_ready_counter.value < completed:
        with self.on_ready_counter.get_lock():
            time.sleep(5)
    return poll(self, completed)


Worker._ensure_messages_consumed = hold_the_lock_until_killed

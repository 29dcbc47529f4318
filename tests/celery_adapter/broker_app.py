"""The application of the broker's tests with real workers. Its tasks leave notes in a file."""

import json
import os
import signal
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Reject

from clusterconsensus.celery import broadcasts, deliveries
from clusterconsensus.celery.beat import Scheduler

HOME = Path(os.environ["APP_HOME"])

if seconds := os.environ.get("APP_LEASE_SECONDS"):
    deliveries.LEASE_SECONDS = broadcasts.BROADCAST_SECONDS = int(seconds)

app = Celery("broker_app")
app.conf.update(json.loads(os.environ["APP_SETTINGS"]))


def write(text):
    with open(HOME / "notes", "a") as file:
        file.write(f"{text}\n")


@signals.worker_ready.connect
def on_ready(sender, **_):
    (HOME / sender.hostname).touch()


@signals.task_revoked.connect
def on_revoked(request, **_):
    write(f"revoked-{request.id}")


class NotingScheduler(Scheduler):
    def apply_entry(self, entry, producer=None):
        write(f"tick-{entry.total_run_count}")
        super().apply_entry(entry, producer)


@app.task(name="tick", ignore_result=True)
def tick():
    pass


@app.task(name="note")
def note(text):
    write(text)
    return text


@app.task(name="nap")
def nap(seconds):
    time.sleep(seconds)


@app.task(name="count")
def count(parts, name):
    write(f"{name}-{len(parts)}")


@app.task(name="hold")
def hold(text):
    """Run until the file ``go`` exists."""
    write(text)
    while not (HOME / "go").exists():
        time.sleep(0.05)
    write(f"ended-{text}")
    return text


@app.task(name="stubborn", bind=True, acks_late=True)
def stubborn(self):
    """Retry once, then reject the message once, and then succeed."""
    if not self.request.retries:
        raise self.retry(countdown=0.05)
    if not self.request.delivery_info["redelivered"]:
        raise Reject(requeue=True)
    write("stubborn")


@app.task(name="crash")
def crash():
    write("crash")
    os.kill(os.getpid(), signal.SIGKILL)

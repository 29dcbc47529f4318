"""The application of the broker's tests with real workers. Its tasks leave notes in a file."""

import contextlib
import json
import logging
import os
import signal
import time
from pathlib import Path

from celery import Celery, signals
from celery.exceptions import Reject
from celery.worker.control import inspect_command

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


class AlertHandler(logging.Handler):
    """Forwards each warning with a task, as handlers for mail or chat do."""

    def emit(self, record):
        with contextlib.suppress(Exception):
            app.send_task("note", [record.name], queue="alerts")


@signals.after_setup_logger.connect
def add_alert_handler(logger, **_):
    if app.conf.get("sends_alerts"):
        logger.addHandler(AlertHandler(logging.WARNING))


def wait_for_outage():
    while not (HOME / "outage").exists():
        time.sleep(0.05)


@inspect_command()
def reply_in_outage(state):
    write(f"asked-{state.hostname}")
    wait_for_outage()
    return {"ok": "healthy"}


@app.task(name="warn_in_outage")
def warn_in_outage():
    write("waits-to-warn")
    wait_for_outage()
    logging.getLogger("shop").warning("the supplier is slow")
    write("warned")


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

"""A web application with a Celery task and a schedule. ``compose.yaml`` shows how to run it.

Celery reads its two URLs from ``CELERY_BROKER_URL`` and ``CELERY_RESULT_BACKEND``.
"""

import time

from celery import Celery
from celery.utils.log import get_task_logger
from flask import Flask

logger = get_task_logger(__name__)

app = Flask(__name__)
celery = Celery("shop")
celery.conf.update(
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    task_track_started=True,
    beat_scheduler="clusterconsensus",
    beat_schedule={"check-stock": {"task": "shop.check_stock", "schedule": 5}},
)


@celery.task
def write_report(pages):
    logger.info("writing the report")
    time.sleep(pages)
    return f"{pages} pages"


@celery.task(ignore_result=True)
def check_stock():
    logger.info("checking the stock")


@app.post("/reports/<int(max=60):pages>")
def start_report(pages):
    return {"id": write_report.delay(pages).id}


@app.get("/reports/<uuid:task_id>")
def show_report(task_id):
    task = write_report.AsyncResult(str(task_id))
    state = task.state
    return {"state": state, "report": task.result if state == "SUCCESS" else None}

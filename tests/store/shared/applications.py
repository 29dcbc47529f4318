"""One module-level shared store, served by gunicorn, uvicorn, Django or Celery."""

import json
import os
import sys

from clusterconsensus.sync import Store, StoreClient

HOME = os.environ["STORE_HOME"]
if "STORE_CLIENT" in os.environ:
    store = StoreClient([os.environ["STORE_CLIENT"]])
else:
    store = Store(
        "a",
        members={"a": os.environ["STORE_MEMBER"]},
        directory=f"{HOME}/a",
        shared="process" if os.environ["STORE_MODE"] == "process" else True,
    )


def work():
    """Increment a value in a way that is correct only under the lock."""
    with store.lock("count"):
        count = int(store.get("count") or 0) + 1
        store.put("count", str(count))
    return {"count": count, "pid": os.getpid()}


def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps(work()).encode()]


if "uvicorn" in os.environ["STORE_SERVER"]:
    from fastapi import FastAPI

    asgi = FastAPI()
    asgi.get("/")(work)

if "celery" in os.environ["STORE_SERVER"]:
    from billiard.util import set_pdeathsig
    from celery import Celery, signals

    folders = dict.fromkeys(("data_folder_in", "data_folder_out"), f"{HOME}/broker")
    app = Celery(broker="filesystem://")
    app.conf.broker_transport_options = {**folders, "control_folder": f"{HOME}/control"}
    app.conf.worker_prefetch_multiplier = 0

    @signals.worker_process_init.connect
    def outlive_the_forking_thread(**kwargs):
        # With this broker, a thread replaces the children, and Linux kills them when it ends. If
        # one holds the lock of the task pipe then, Celery never exits, also without this library.
        if sys.platform == "linux":
            set_pdeathsig(0)

    @app.task(name="count")
    def count():
        with open(f"{HOME}/results", "a") as results:
            results.write(f"{json.dumps(work())}\n")


if "runserver" in sys.argv:
    from django.conf import settings
    from django.core.management import execute_from_command_line
    from django.http import JsonResponse
    from django.urls import path

    settings.configure(ROOT_URLCONF=__name__, SECRET_KEY="test", DEBUG=True)
    urlpatterns = [path("", lambda request: JsonResponse(work()))]
    execute_from_command_line()

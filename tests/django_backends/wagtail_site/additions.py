"""The site's own tasks and views, which become ``shop/tasks.py``."""

import os
import threading
from pathlib import Path

from django.conf import settings
from django.core.cache import cache
from django.http import HttpResponse
from django.tasks import task


def note(name, text):
    with Path(settings.SHARED, name).open("a") as file:
        file.write(f"{text}\n")


@task(takes_context=True)
def report(context):
    note("reports", context.task_result.id)


@task(takes_context=True)
def flaky(context):
    if len(context.task_result.errors) < 2:
        raise ConnectionError("the mail server is busy")
    return "sent"


@task
def broken():
    if not Path(settings.SHARED, "repaired").exists():
        raise LookupError("no such customer")


@task(takes_context=True)
def hung(context):
    if not context.task_result.errors:
        note("hung", os.environ["CLUSTERCONSENSUS_NAME"])
        threading.Event().wait()


def enqueue(request, name):
    return HttpResponse(globals()[name].enqueue().id)


def result(request, id):
    found = flaky.get_backend().get_result(id)
    errors = [error.exception_class.__name__ for error in found.errors]
    return HttpResponse(" ".join([found.status, *errors]))


def is_idle(request):
    return HttpResponse(str(not flaky.get_backend().busy_queues()))


def flood(request, name):
    """Write 1,000 entries that outlast the login limit, and return whether the first remains."""
    cache.set_many({f"{name}:{number}": 1 for number in range(1000)}, 86400)
    return HttpResponse(str(cache.has_key("0:0")))


def me(request):
    return HttpResponse(request.user.get_username() or "anonymous")

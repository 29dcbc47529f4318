"""The views and the task of the measured project. Importing this module needs Django's settings."""

import fcntl
import time
from pathlib import Path

from django.conf import settings
from django.urls import path
from django_tasks import task
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.throttling import SimpleRateThrottle
from rest_framework.views import APIView


@task()
def note(number: int, gate: str) -> int:
    """Record the start. With a ``gate``, wait until that file is no longer locked."""
    with Path(settings.STARTS_FILE).open("a") as file:
        file.write(f"{number} {time.monotonic()}\n")
    if gate:
        with Path(gate).open() as file:
            fcntl.flock(file, fcntl.LOCK_SH)
    return number


class PerUser(SimpleRateThrottle):
    rate = "1000/min"

    def get_cache_key(self, request: Request, view: APIView) -> str:
        return f"throttle/{request.session['name']}"


class Name(APIView):
    def get(self, request: Request) -> Response:
        return Response(request.session["name"])


urlpatterns = [
    path("session", Name.as_view()),
    path("throttled", Name.as_view(throttle_classes=[PerUser])),
]

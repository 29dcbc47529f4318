"""The views and tasks of an ordinary project, which does not know its backends."""

import os
import time
from pathlib import Path

import django
from django.core.cache import cache
from django.http import JsonResponse
from django.urls import path
from rest_framework.response import Response
from rest_framework.throttling import SimpleRateThrottle
from rest_framework.views import APIView

if django.VERSION < (6,):
    from django_tasks import task
else:
    from django.tasks import task

LIMIT = int(os.environ["SHOP_LIMIT"])


@task(takes_context=True)
def double(context, number):
    """Note the start in the host's directory. The first attempt with 0 never ends."""
    with Path("started").open("a") as file:
        file.write(f"{context.task_result.id}\n")
    while number == 0 and context.attempt == 1:
        time.sleep(1)
    return 2 * number


def order(request, number):
    return JsonResponse(double.enqueue(number).id, safe=False)


def receipt(request, id):
    result = double.get_result(id)
    value = result.return_value if result.status == "SUCCESSFUL" else None
    return JsonResponse({"status": result.status, "value": value, "attempts": result.attempts})


def basket(request, item=None):
    if item is not None:
        request.session["items"] = [*request.session.get("items", []), item]
    return JsonResponse(request.session.get("items", []), safe=False)


def coupon(request, name):
    cache.add(name, 0, timeout=3600)
    count = cache.incr(name)
    return JsonResponse(count, safe=False, status=200 if count <= LIMIT else 429)


class PerUser(SimpleRateThrottle):
    rate = f"{LIMIT}/hour"

    def get_cache_key(self, request, view):
        return f"throttle:{view.kwargs['user']}"


class Search(APIView):
    throttle_classes = (PerUser,)

    def get(self, request, user):
        return Response("found")


urlpatterns = [
    path("order/<int:number>", order),
    path("receipt/<id>", receipt),
    path("basket", basket),
    path("basket/<int:item>", basket),
    path("coupon/<name>", coupon),
    path("search/<user>", Search.as_view()),
]

"""The site's tasks, which become ``shop/tasks.py``. Each locks the row with its number."""

import os
import re
import time

from django.db import connection, transaction
from django.tasks import task


def begin(number):
    with open("started", "a") as file:
        file.write(f"{number}:{os.getpid()}\n")
    connection.cursor().execute("update orders set paid = paid + 1 where id = %s", [number])


@task
def healthy(number):
    with transaction.atomic():
        begin(number)


@task
def hang(number, how):
    with transaction.atomic():
        begin(number)
        while how == "steps":
            time.sleep(0.1)
        if how == "sleep":
            time.sleep(3600)
        if how == "query":
            connection.cursor().execute("select pg_sleep(3600)")
        re.fullmatch(r"(\w+\s?)+", "a" * 60 + "!")

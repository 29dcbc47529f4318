"""The tasks for ``--processes``, which become ``shop/tasks.py``. Each locks its number's row."""

import contextlib
import os
import re
import socket
import subprocess
import time

import sqlalchemy
from django.conf import settings
from django.db import connection, transaction
from django.tasks import task

LOCK = "update orders set paid = paid + 1 where id = {}"


def note(path, *words):
    with open(path, "a") as file:
        file.write(" ".join(map(str, words)) + "\n")


@contextlib.contextmanager
def django_transaction():
    with transaction.atomic():
        yield connection.cursor().execute


@contextlib.contextmanager
def sqlalchemy_transaction():
    own = settings.DATABASES["default"]
    parts = (own[key] for key in ("USER", "PASSWORD", "HOST", "PORT", "NAME"))
    url = sqlalchemy.URL.create("postgresql+psycopg", *parts)
    engine = sqlalchemy.create_engine(url, connect_args={"options": own["OPTIONS"]["options"]})
    with engine.begin() as session:
        yield session.exec_driver_sql


@task
def healthy():
    note("healthy", "began")
    while not os.path.exists("release"):
        time.sleep(0.1)
    note("healthy", "finished")


@task
def hang(number, library, how):
    with {"django": django_transaction, "sqlalchemy": sqlalchemy_transaction}[library]() as execute:
        execute(LOCK.format(number))
        note("pids", os.getpid())
        note("started", number)
        if how == "query":
            execute("select pg_sleep(3600)")
        elif how == "command":
            subprocess.run("setsid sleep 3600 & echo $$ $! >> pids; wait", shell=True, check=True)
        elif how == "recv":
            ours, _theirs = socket.socketpair()
            ours.recv(1)
        elif how == "regex":
            os.nice(10)  # leaves the CPU to the processes that are starting
            re.fullmatch(r"(\w+\s?)+", "a" * 60 + "!")
        while True:
            time.sleep(0.1)

"""A shared store's worker, or a remote client. It answers each line of input with one of JSON."""

import importlib
import json
import os
import sys
import threading

from clusterconsensus import Settings, sync
from clusterconsensus.jobs import Jobs
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tools.budgets import probe

SETTINGS = Settings(heartbeat_seconds=1.0, election_timeout_seconds=5.0)
"""Heartbeats are rare, and no election starts although counting slows the members."""

VALUE = b"v" * 100


def django_task(store):
    project = importlib.import_module("tools.budgets.tasks")
    project.store = store
    return project.nothing


def add(first: int, second: int) -> int:
    return first + second


def main(options, counters, interpreter):
    if counters:
        probe.install(counters)
    sys.executable = interpreter  # the store starts the member's process with it
    if "addresses" in options:
        store = sync.StoreClient(**options)
    else:
        store = sync.Store(**options, shared="process", settings=SETTINGS)
    queue, task = store.queue("jobs", ttl=3600), None
    jobs = Jobs(store)
    registered = jobs.task(ttl=3600)(add)
    for line in sys.stdin:
        answer = None
        match line.strip().removeprefix("remote-"):
            case "get":
                assert store.get("greeting") == VALUE
            case "put" | "prepare":
                store.put("greeting", VALUE, timeout=60)
            case "find the master":
                until(lambda: store.put("greeting", VALUE) and store._async._search.address)
            case "increment":
                store.counter("rate/user", ttl=600).add()
            case "lock":
                with store.lock("report"):
                    pass
            case "job":
                queue.put(VALUE)
            case "task":
                (task := task or django_task(store)).enqueue()
            case "jobs-task":
                registered.enqueue(1, 2)
            case "consume jobs-task":
                jobs.start()
            case "consume task":
                django_task(store).get_backend().jobs(["default"]).start()
            case "consume job":
                threading.Thread(target=queue.run, args=[id], daemon=True).start()
            case "waiting jobs":
                answer = queue.size() + store.queue("django-tasks:default:default").size()
                answer += registered.queue.size()
            case "master":
                address = f"unix:{options['directory']}/workers/socket"
                with sync.Client([address], "store", timeout=PATIENCE) as client:
                    answer = client.status()["master"]["id"]
            case unknown:
                raise ValueError(f"unknown command {unknown!r}")
        os.write(1, json.dumps(answer).encode() + b"\n")


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))

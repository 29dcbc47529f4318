"""The tutorial's application, with jobs. They report to the test, at the bridge's address."""

import os
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

from flask import Flask

from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store

app = Flask(__name__)
store = Store.from_env()
jobs = Jobs(store)


def report(*words):
    with socket.create_connection(("10.0.0.100", 9000), timeout=30) as connection:
        connection.sendall(" ".join(map(str, words)).encode() + b"\n")
        connection.recv(1)  # until the test has recorded it


def run_program(name, seconds):
    report("started", name)
    subprocess.run(["sleep", str(seconds)], check=True)
    report("finished", name)


@jobs.queue("orders")
def ship(number: int):
    report("shipped", number)


@jobs.queue(f"videos-{os.environ['SHOP_HOST']}")
def convert(seconds: int):
    """Run for a long time, and only on this host."""
    run_program(f"video-{os.environ['SHOP_HOST']}", seconds)


@jobs.schedule("report", every=2)
def tick(tick):
    run_program(f"tick-{tick.time.timestamp()}", 1)


@app.post("/orders/<int:number>")
def order(number):
    """Give each order its own counter, which shows a lost or doubled write even after an error."""
    count = store.counter(f"order-{number}").add()
    ship.put(number)
    return [count]


@app.post("/videos/<int:seconds>")
def video(seconds):
    return [convert.put(seconds)]


@app.post("/fill")
def fill():
    """Add a few megabytes to the journal."""
    for _ in range(5):
        store.put("large", os.urandom(900_000))
    return []


@app.post("/counts/<int:first>/<int:end>")
def counts(first, end):
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(lambda n: store.counter(f"order-{n}").value(), range(first, end)))


@app.post("/worker")
def worker():
    """Return this worker's pid, if it can use the store."""
    store.get("probe")
    return {"pid": os.getpid()}


@app.post("/unfinished")
def unfinished():
    return [job.queue.size() for job in (ship, convert)]

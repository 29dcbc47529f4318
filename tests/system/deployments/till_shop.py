"""The routes of ``shop``, in a client of the class in ``till``. It has no jobs."""

import os

from flask import Flask
from till import Till

from clusterconsensus.sync import Client

app = Flask(__name__)
client = Client.from_env()


@app.post("/orders/<int:number>")
def order(number):
    return [client.call(Till.order, number)]


@app.post("/fill")
def fill():
    """Add a few megabytes to the journal."""
    for _ in range(10):
        client.call(Till.note, "large", os.urandom(450_000))
    return []


@app.post("/counts/<int:first>/<int:end>")
def counts(first, end):
    return client.read(Till.counts, first, end) if first < end else []


@app.post("/worker")
def worker():
    """Return this worker's pid, if it can use the cluster."""
    client.read(Till.has_note, "probe")
    return {"pid": os.getpid()}


@app.post("/mistake")
def mistake():
    return [client.call(Till.note, "mistake", b"yes")]


@app.post("/has-mistake")
def has_mistake():
    return [client.read(Till.has_note, "mistake")]

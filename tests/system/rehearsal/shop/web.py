"""The web application, for ``gunicorn shop.web:app``."""

import logging
import os
import time

from flask import Flask, g, jsonify, request

from clusterconsensus import ConsensusError
from clusterconsensus.sync import Client

from . import config, work
from .jobs import jobs, ship
from .layout import SESSION_SECONDS, SLOW_SECONDS, page_prefix, session_key

app = Flask(__name__)
store, orders = jobs.store, ship.queue
till = Client(os.environ["TILL_ADDRESSES"].split(","), "till", tls=config.tls("client-app"))
visits = store.counter("visits")


@app.before_request
def start_timer():
    g.began = time.monotonic()


@app.teardown_request
def log_slow_request(error):
    """The load generator's time also includes connecting, and the wait for a free thread."""
    seconds = time.monotonic() - g.began
    if seconds > SLOW_SECONDS:
        logging.getLogger(__name__).info("%s ran for %.2f s", request.path, seconds)


@app.errorhandler(ConsensusError)
def unavailable(error):
    return jsonify(repr(error)), 503


@app.post("/ready")
def ready():
    store.get("ready")
    till.ping_master()
    return jsonify(True)


@app.post("/read")
def read():
    store.get("ready")
    return jsonify(True)


@app.post("/session/<int:number>/<version>")
def session(number, version):
    return jsonify(store.put(session_key(number), version, ttl=SESSION_SECONDS))


@app.post("/order/<number>")
def order(number):
    orders.put(number)
    return jsonify(True)


@app.post("/visit")
def visit():
    number = visits.add()
    store.counter(f"requests/{number}", ttl=5).add()  # a rate limit, so keys expire all along
    return jsonify(number)


@app.post("/sale")
def sale():
    return jsonify(till.submit(["sell", [], {}]))


@app.post("/stock")
def stock():
    with store.lock("stock", timeout=config.LOCK_SECONDS) as held:
        work.count_stock(held.token)
    return jsonify(True)


@app.post("/sessions/<int:page>")
def sessions(page):
    found = store.range(page_prefix(page)).kvs
    return jsonify([(int(each.key.split(b"/")[-1]), int(each.value)) for each in found])


@app.post("/totals")
def totals():
    return jsonify(visit=visits.value(), **till.submit(["totals", [], {}]))


@app.post("/backlog")
def backlog():
    return jsonify(orders.size())

"""Rate limits of Flask-Limiter that all workers and hosts share, without Redis.

::

    pip install '.[web]' flask-limiter
    CLUSTERCONSENSUS_DIRECTORY=~/limiter-data flask --app examples/flask_limiter_storage run

    curl 127.0.0.1:5000/login      # the sixth request within a minute gets status 429

Copy ``ClusterStorage`` into your application. It supports the strategies ``fixed-window`` and
``sliding-window-counter``; the second needs synchronized clocks on the hosts.
"""

import time

from flask import Flask
from flask_limiter import Limiter
from flask_limiter.util import get_remote_address
from limits.storage import SlidingWindowCounterSupport, Storage

from clusterconsensus import ConsensusError
from clusterconsensus.sync import Store


class ClusterStorage(Storage, SlidingWindowCounterSupport):
    """A storage of the package ``limits``, with one counter for each window."""

    STORAGE_SCHEME = ["clusterconsensus"]  # noqa: RUF012 - declared by the base class
    base_exceptions = ConsensusError

    def __init__(self, uri=None, wrap_exceptions=False, *, store):
        super().__init__(uri, wrap_exceptions)
        self.store = store

    def _counter(self, key, ttl=None):
        return self.store.counter(f"limits/{key}", ttl=ttl)

    def check(self):
        try:
            self._counter("check").value(timeout=1)
        except ConsensusError:
            return False
        return True

    def reset(self):
        return self.store.delete_range("counter/limits/")

    # -- fixed windows

    def incr(self, key, expiry, amount=1):
        return self._counter(key, expiry).add(amount)

    def get(self, key):
        return self._counter(key).value()

    def get_expiry(self, key):
        return time.time() + self._counter(key).seconds_left()

    def clear(self, key):
        self._counter(key).reset()

    # -- sliding windows

    def get_sliding_window(self, key, expiry):
        window, elapsed = divmod(int(time.time() * 1000), expiry * 1000)
        previous, current = self.get(f"{key}/{window - 1}"), self.get(f"{key}/{window}")
        left = expiry - elapsed / 1000
        return previous, left if previous else 0.0, current, left + expiry

    def acquire_sliding_window_entry(self, key, limit, expiry, amount=1):
        while True:
            window = int(time.time() // expiry)
            previous = self.get(f"{key}/{window - 1}")
            counter = self._counter(f"{key}/{window}", 2 * expiry)
            # Add first and decide by the sum, so that concurrent requests count each other.
            total = counter.add(amount)
            weight = window + 1 - time.time() / expiry
            if weight > 0 and int(previous * weight) + total <= limit:
                return True
            counter.add(-amount)
            if weight > 0:
                return False
            # The window has ended, and requests of the next one may have missed this addition.

    def clear_sliding_window(self, key, expiry):
        window = int(time.time() // expiry)
        self.clear(f"{key}/{window - 1}")
        self.clear(f"{key}/{window}")


def create_app(store=None, strategy="fixed-window"):
    app = Flask(__name__)
    limiter = Limiter(
        get_remote_address,
        app=app,
        storage_uri="clusterconsensus://",
        storage_options={"store": store or Store.from_env()},
        strategy=strategy,
        headers_enabled=True,
    )

    @app.get("/login")
    @limiter.limit("5 per minute")
    def login():
        return "welcome\n"

    return app

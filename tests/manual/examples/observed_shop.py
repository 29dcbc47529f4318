"""The web shop, with a log of the times at which each worker held its lock."""

import contextlib
import os
import time

from web_shop import app, store

plain_lock = store.lock


@contextlib.contextmanager
def observed_lock(*arguments, **options):
    with plain_lock(*arguments, **options) as lock:
        began, token = time.monotonic_ns(), lock.token
        yield lock
        time.sleep(0.01)  # long enough for a second holder to overlap
        ended = time.monotonic_ns()
        if lock.held:
            app.logger.info("held from %d to %d with token %d", began, ended, token)


store.lock = observed_lock
app.logger.info("worker %d is ready", os.getpid())

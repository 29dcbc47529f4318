"""An application whose broker is in memory, and errors of the adapter's store."""

from celery import Celery

from clusterconsensus.celery import outages
from clusterconsensus.celery.stores import access_for


def application(url="clusterconsensus://", **settings):
    app = Celery(broker="memory://", backend=url, set_as_current=False, fixups=[])
    app.conf.update(settings)
    return app


def fail_next(monkeypatch, method, *errors, is_applied=False):
    """Make the next calls of one of the store's methods raise, and be repeated without a pause."""
    real, remaining = getattr(access_for(None).store, method), list(errors)

    def call(*args, **options):
        if not remaining:
            return real(*args, **options)
        if is_applied:
            real(*args, **options)
        raise remaining.pop(0)

    monkeypatch.setitem(vars(access_for(None).store), method, call)
    monkeypatch.setattr(outages.waiting, "OUTAGE_RETRY_SECONDS", 0)

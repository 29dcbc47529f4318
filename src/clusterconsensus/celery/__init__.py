"""A broker, a result backend and beat schedulers for Celery, which need the extra ``celery``."""

from clusterconsensus.celery.backend import Backend
from clusterconsensus.celery.transport import Transport

__all__ = ["Backend", "Transport"]

"""A broker, a result backend and beat schedulers for Celery, which need the extra ``celery``."""

from importlib import import_module

from clusterconsensus.celery.backend import Backend
from clusterconsensus.celery.transport import Transport

# These connect to Celery's signals, which PYTHON_LAZY_IMPORTS would delay until their first use.
for _name in ("backend", "channel", "deduplication", "time_limits", "transport"):
    import_module(f"{__name__}.{_name}")

__all__ = ["Backend", "Transport"]

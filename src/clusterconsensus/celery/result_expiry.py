"""Converts Celery's expiry settings to the TTLs of keys."""

import math
from datetime import timedelta

from celery import states
from celery.backends.base import Backend
from celery.exceptions import ImproperlyConfigured

from clusterconsensus.store.model.limits import MAX_TTL_SECONDS

MIN_CHORD_SECONDS = 24 * 3600
"""A short ``result_expires`` must not end a chord whose parts are slow."""

type Expiry = float | str | timedelta | None
"""A duration as applications configure it. A text usually comes from an environment variable."""


def check_settings(backend: Backend) -> None:
    """Raise ``ImproperlyConfigured`` if one of the expiry settings is invalid."""
    result_ttl(backend, states.SUCCESS)
    result_ttl(backend, states.FAILURE)
    chord_ttl(backend)


def result_ttl(backend: Backend, state: str | None = None) -> float | None:
    """Return the seconds for which a group or a task's state is kept, or None for ever."""
    if state == states.FAILURE:
        expiry = backend.app.conf.get("result_failure_expires")
        if expiry is not None:
            return parse_ttl("result_failure_expires", expiry)
    return parse_ttl("result_expires", backend.expires)


def chord_ttl(backend: Backend) -> float:
    """Return the seconds for which a chord waits for its next part."""
    expiry = backend.app.conf.get("result_chord_expires")
    if expiry is not None:
        return parse_ttl("result_chord_expires", expiry) or MAX_TTL_SECONDS
    return max(result_ttl(backend) or MAX_TTL_SECONDS, MIN_CHORD_SECONDS)


def parse_ttl(name: str, expiry: Expiry) -> float | None:
    """Return an expiry in seconds, or None if the key must never expire.

    None, 0 and a duration above the store's longest TTL all mean no expiry. An invalid value raises
    ``ImproperlyConfigured``, whose message calls it ``name``.
    """
    if expiry is None:
        return None
    try:
        seconds = expiry.total_seconds() if isinstance(expiry, timedelta) else float(expiry)
    except OverflowError:
        seconds = math.inf
    except TypeError, ValueError:
        seconds = math.nan
    if math.isnan(seconds) or seconds < 0:
        raise ImproperlyConfigured(
            f"{name} is {expiry!r:.80}, but must be a positive number of seconds, a timedelta, "
            "or 0 for no expiry"
        )
    return seconds if 0 < seconds <= MAX_TTL_SECONDS else None

"""Daily warnings before the local certificate or its certificate authority (CA) expires."""

import asyncio
import time
import weakref
from contextlib import suppress
from contextvars import Context
from datetime import UTC, datetime
from operator import attrgetter

from clusterconsensus.errors import TransportError
from clusterconsensus.transport.certificate_files import Validity, authority_period, logger, periods
from clusterconsensus.transport.tls import Tls
from clusterconsensus.util.printable import printable

DAY_SECONDS = 86_400.0
RENEWAL_SECONDS = 30 * DAY_SECONDS
RENEWAL_FRACTION = 1 / 3
CHECK_SECONDS = 60.0

_warned_at: dict[str, float] = {}
"""The time of each warning of the last day, by subject. All users of a file in this process share
it, so that a thousand clients log one line."""


def is_due(seconds_left: float, lifetime_seconds: float) -> bool:
    """Return whether a certificate is in its last 30 days, or the last third of a shorter life."""
    return seconds_left < min(RENEWAL_SECONDS, RENEWAL_FRACTION * lifetime_seconds)


def describe_expiry(ends: float) -> str:
    """Return a predicate such as ``expires on 2030-01-31 12:00 UTC`` for a Unix time."""
    verb = "expires" if ends > time.time() else "expired"
    return f"{verb} on {datetime.fromtimestamp(ends, UTC):%Y-%m-%d %H:%M} UTC"


class ExpiryTimer:
    """A timer that logs a warning each day while a certificate is due for renewal.

    Arguments:
        tls: The files to check. With None, the timer does nothing.
    """

    def __init__(self, tls: Tls | None) -> None:
        self._tls = tls
        self._handle: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Check the files now, and then periodically in the running event loop. Idempotent."""
        if self._tls is not None and self._handle is None:
            # The loop must keep neither an abandoned client's timer nor its caller's context.
            self._handle = asyncio.get_running_loop().call_later(
                CHECK_SECONDS, _restart, weakref.ref(self), context=Context()
            )
            with suppress(TransportError, ValueError):  # unusable files are reported elsewhere
                _check(self._tls)

    def stop(self) -> None:
        """Stop checking. Idempotent."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None


def _restart(reference: weakref.ref[ExpiryTimer]) -> None:
    if (timer := reference()) is not None:
        timer.stop()
        timer.start()


def _check(tls: Tls) -> None:
    pem = tls.pem()
    (certificate, _, authority) = tls.paths
    for period in sorted(periods(pem.certificate), key=attrgetter("ends")):
        _warn_if_due(f"the certificate {certificate}", period)
    issuing = authority_period(pem.certificate, pem.authority)
    _warn_if_due(f"the CA certificate {authority}", issuing)


def _warn_if_due(subject: str, period: Validity) -> None:
    now = time.time()
    for each, warned_at in _warned_at.copy().items():
        if abs(now - warned_at) >= DAY_SECONDS:  # the clock may have been set back
            _warned_at.pop(each, None)
    if subject not in _warned_at and is_due(period.ends - now, period.ends - period.begins):
        _warned_at[subject] = now
        logger.warning(
            "%s %s: renew it; no restart is needed",
            printable(subject),
            describe_expiry(period.ends),
        )

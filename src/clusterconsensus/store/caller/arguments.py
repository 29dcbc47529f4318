"""Checks of the arguments that programs pass to a store and its recipes."""

import math
from datetime import timedelta

from clusterconsensus.store.model.atomic_validation import MAX_COUNT
from clusterconsensus.store.model.errors import InvalidOperationError
from clusterconsensus.store.model.limits import MAX_TTL_SECONDS

ATTEMPT_SECONDS = 1.0
"""The timeout of a request whose caller wants one attempt."""

type Duration = float | timedelta
"""A number of seconds, or a ``timedelta``."""


def seconds(what: str, value: float) -> float:
    """Return a duration after checking that it is finite and not negative."""
    if not isinstance(value, (int, float)):
        raise TypeError(f"{what} must be a number of seconds, got {value!r:.80}")
    if not 0 <= value < math.inf:
        raise ValueError(f"{what} must be finite and not negative, got {value}")
    if value > MAX_TTL_SECONDS:
        raise InvalidOperationError(f"{what} exceeds the limit of {MAX_TTL_SECONDS} seconds")
    return float(value)


def duration(what: str, value: Duration) -> float:
    """Like ``seconds``, but also accept a ``timedelta``."""
    if type(value) is float and 0 <= value <= MAX_TTL_SECONDS:
        return value
    return seconds(what, value.total_seconds() if isinstance(value, timedelta) else value)


def time_until(what: str, value: Duration) -> float:
    """Like ``duration``, but return 0 for a time that has passed."""
    number: object = value.total_seconds() if isinstance(value, timedelta) else value
    has_passed = isinstance(number, (int, float)) and -math.inf < number < 0
    return 0.0 if has_passed else duration(what, value)


def lease_ttl(ttl: Duration) -> int:
    """Return a TTL rounded up to whole seconds, and to at least one."""
    return max(1, math.ceil(duration("ttl", ttl)))


def key_ttl(ttl: Duration) -> int:
    """Return the TTL of a key. 0 is rejected, because it could mean "at once" or "never"."""
    if duration("ttl", ttl) == 0:
        raise ValueError("ttl must be positive; omit it for a key that does not expire")
    return lease_ttl(ttl)


def wait_timeout(timeout: float | None) -> float | None:
    """Return the timeout of a wait: None for no limit, and 0 if the time is already up."""
    if timeout is None or timeout == math.inf:
        return None
    is_number = isinstance(timeout, (int, float))
    return seconds("timeout", min(max(timeout, 0), MAX_TTL_SECONDS) if is_number else timeout)


def request_timeout(timeout: float | None) -> float | None:
    """Return the timeout of a request: None for the default. 0 or less means one attempt."""
    if timeout is None:
        return None
    if not hasattr(timeout, "__float__"):
        raise TypeError(f"the timeout must be a number of seconds, got {timeout!r:.80}")
    if math.isnan(timeout):
        raise ValueError("the timeout is not a number")
    return float(timeout) if timeout > 0 else ATTEMPT_SECONDS


def positive_count(what: str, value: int) -> int:
    """Return a count of at least 1. A count that can never be reached is capped."""
    if not hasattr(value, "__float__"):
        raise TypeError(f"{what} must be a number, got {value!r:.80}")
    if not value >= 1:
        raise ValueError(f"{what} must be at least 1, got {value}")
    return math.ceil(min(value, MAX_COUNT))


def text_key(what: str, key: str) -> bytes:
    """Encode a name that readers will decode again."""
    if not isinstance(key, str):
        raise TypeError(f"{what} must be a str, got {key!r:.80}")
    return key.encode()

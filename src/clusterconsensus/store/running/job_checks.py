"""Checks a job's signature and time limit, before the job first runs."""

from collections.abc import Callable

from clusterconsensus.store.caller.arguments import Duration, duration
from clusterconsensus.util.annotations import bare_signature


def check_parameters(job: Callable[..., object], argument: str) -> None:
    """Raise ``TypeError`` if ``job`` cannot be called with one argument.

    Without this check, the job would be started, and fail, for every queue entry or schedule tick.
    ``argument`` is the argument's name in the error message.
    """
    try:
        signature = bare_signature(job, follow_wrapped=False)
    except TypeError, ValueError:  # some built-in functions have none
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise TypeError(f"job must accept the {argument} as its only argument: {error}") from None


def checked_time_limit(time_limit: Duration | None) -> float | None:
    """Return a job's time limit in seconds, or None if it has none."""
    if time_limit is None:
        return None
    if not (seconds := duration("time_limit", time_limit)):
        raise ValueError("time_limit must be positive; omit it for a job without a limit")
    return seconds

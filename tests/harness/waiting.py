"""The blocking wait for a condition. ``tests.support.patience`` has the async one."""

import time

from tests.support.patience import PATIENCE


class WaitError(AssertionError):
    """A condition did not come true in time, or a process did not respond."""


def until(condition, what="the condition is true", *, seconds=PATIENCE, pause=0.002, ignoring=()):
    """Poll a condition, and return its first true result. Errors in ``ignoring`` count as false."""
    deadline, reason = time.monotonic() + seconds, ""
    while True:
        try:
            if result := condition():
                return result
        except ignoring as error:
            reason = f": {error}"
        if time.monotonic() > deadline:
            raise WaitError(f"waited {seconds:g} s until {what}{reason}")
        time.sleep(pause)

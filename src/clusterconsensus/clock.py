"""The clock that members and clients time leases with."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

boot_seconds: Callable[[], float] = (
    partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    if hasattr(time, "clock_gettime")
    else time.monotonic  # Windows, where no member runs
)
"""A monotonic clock that keeps running while the host is suspended, as leases require (L2). Falls
back to the ordinary monotonic clock if the system has none.
"""

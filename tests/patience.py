"""Timeouts for conditions that tests wait for."""

from __future__ import annotations

import os

BUSY = min(6.0, max(1.0, os.getloadavg()[0] / (os.cpu_count() or 1)))
"""A factor for timeouts that allows for load on the machine."""

PATIENCE = 40.0 * BUSY
"""Seconds. Less than the time-out of a test."""

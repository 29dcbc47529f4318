"""The condition of tests that run on test hosts. ``hosts.py`` itself must work without pytest."""

import os
import sys

import pytest

from tests.network_faults.hosts import NEEDED, missing
from tests.programs import require


def require_hosts(*programs: str) -> None:
    """End the test unless this machine can have test hosts, and has these further programs."""
    if sys.platform == "linux" and os.geteuid() == 0:
        require(*NEEDED, *programs)
    if reason := missing(*NEEDED):
        pytest.skip(reason)

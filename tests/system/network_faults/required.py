"""The condition of tests that run on test hosts. ``hosts.py`` itself must work without pytest."""

import os
import sys

import pytest

from tests.support.programs import require
from tests.system.network_faults.hosts import NEEDED, missing


def require_hosts(*programs: str) -> None:
    """End the test unless this machine can have test hosts, and has these further programs."""
    if sys.platform == "linux" and os.geteuid() == 0:
        require(*NEEDED, *programs)
    if reason := missing(*NEEDED):
        pytest.skip(reason)

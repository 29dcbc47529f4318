"""Detects whether this system lets a test create namespaces."""

from __future__ import annotations

import os
import subprocess
import sys


def has_namespaces() -> bool:
    return (
        sys.platform == "linux"
        and os.geteuid() == 0
        and not subprocess.call(
            ["unshare", "--mount", "--pid", "--fork", "true"], stderr=subprocess.DEVNULL
        )
    )

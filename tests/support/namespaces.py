"""Detects whether this system lets a test create namespaces."""

import os
import subprocess
import sys

from tests.harness.commands import run_process


def has_namespaces() -> bool:
    return (
        sys.platform == "linux"
        and os.geteuid() == 0
        and not run_process(
            ["unshare", "--mount", "--pid", "--fork", "true"], stderr=subprocess.DEVNULL
        ).returncode
    )

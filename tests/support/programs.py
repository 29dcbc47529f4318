"""Programs that tests need. A missing one skips the test, but fails it in CI.

Mark a test with ``needs("curl")``, or call ``require``. Skips for the platform or the user come
first, and stay skips.
"""

import os
import shutil
import sys
from typing import NoReturn

import pytest


def unavailable(reason: str) -> NoReturn:
    """End a test that lacks something which CI must install."""
    if os.environ.get("CI", "").lower() in ("", "0", "false"):
        pytest.skip(reason)
    pytest.fail(f"{reason} (with CI=false, this test is skipped)", pytrace=False)


def require(*programs: str, path: str | None = None) -> None:
    """End the test unless all programs are in ``path``, by default the ``PATH``."""
    if absent := [program for program in programs if not shutil.which(program, path=path)]:
        unavailable(f"not installed: {', '.join(absent)}")


def require_compiled(library: object | None) -> None:
    """End the test unless the journal writer's C library was loaded."""
    if sys.platform != "linux":
        pytest.skip("the C library is compiled only on Linux")
    if library is None:
        unavailable("the C library is missing: install cc, and then this package again")

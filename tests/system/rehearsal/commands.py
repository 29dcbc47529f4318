"""Runs commands, and waits for conditions."""

import subprocess
from collections.abc import Callable
from typing import Any

from tests.harness.commands import run_process
from tests.harness.waiting import until
from tests.system.rehearsal.plan import PATIENCE_SECONDS


class StepError(Exception):
    """The operator cannot continue."""


def attempt(*command: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command that may fail."""
    words = [str(word) for word in command]
    return run_process(
        words,
        capture_output=True,
        text=True,
        timeout=5 * PATIENCE_SECONDS,
        is_group=False,
        **options,
    )


def run(*command: object, **options: Any) -> str:
    """Run a command that must succeed, and return its output."""
    return output_of(attempt(*command, **options))


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    """Return the output of a command, or raise ``StepError`` if it has failed."""
    if done.returncode:
        raise StepError(
            f"{' '.join(done.args)} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
        )
    return done.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Poll a condition. While it raises ``StepError``, it counts as false."""
    until(condition, what, seconds=PATIENCE_SECONDS, pause=0.1, ignoring=StepError)

"""Runs a program to its end."""

import subprocess

from tests.harness.commands import run_process
from tests.harness.waiting import until

SECONDS = 240
"""The limit for one command or wait. It only catches hangs, so it allows for a loaded machine."""


class CommandError(AssertionError):
    """A command has failed or timed out."""


def run(*command, input="", seconds=SECONDS, **options):
    """Return the standard output of a command that must succeed."""
    words = [*map(str, command)]
    try:
        done = run_process(
            words,
            input=input,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=seconds,
            is_group=False,  # containers outlive the commands that start them
            **options,
        )
    except subprocess.TimeoutExpired as error:
        output = (error.stderr or b"").decode(errors="replace")[-3000:]
        raise CommandError(f"{' '.join(words)}\ntimed out after {seconds} s:\n{output}") from None
    if done.returncode:
        output = done.stdout[-3000:] + done.stderr[-3000:]
        raise CommandError(f"{' '.join(words)}\nexited with {done.returncode}:\n{output}")
    return done.stdout


def wait(condition, what, seconds=SECONDS):
    """Poll a condition whose commands and requests may fail."""
    return until(condition, what, seconds=seconds, pause=0.5, ignoring=(CommandError, OSError))


def retry(action, what):
    """Repeat an action until it succeeds."""
    wait(lambda: action() or True, what)

"""Fresh interpreters that run a part of this program: what they are born with, and how they end."""

from __future__ import annotations

import os
import subprocess
import sys


def environment(**more: str) -> dict[str, str]:
    """This process's own, with which a child finds the same modules."""
    here = os.getcwd()
    path = os.pathsep.join(entry or here for entry in sys.path)
    return {**os.environ, "PYTHONPATH": path, **more}


def answer(*arguments: str, given: bytes = b"", timeout: float = 60.0, **more: str) -> bytes:
    """What a fresh interpreter prints that is started with these arguments and runs to its end.

    Arguments:
        given: Its standard input.
        timeout: Seconds after which it is killed.
        more: What is in its environment beside this process's own.

    Raises:
        ChildProcessError: it failed; the text says how.
        TimeoutError: it took too long.
    """
    try:
        ended = subprocess.run(
            [sys.executable, *arguments],
            input=given,
            capture_output=True,
            timeout=timeout,
            env=environment(**more),
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        words = last_words(error.stderr or b"")
        raise TimeoutError(f"is not done after {timeout:g} seconds{words}") from None
    if ended.returncode:
        raise ChildProcessError(how_it_ended(ended.returncode) + last_words(ended.stderr))
    return ended.stdout


def how_it_ended(code: int) -> str:
    """What an exit code says, for people."""
    return f"was killed by signal {-code}" if code < 0 else f"ended with exit code {code}"


def last_words(errors: bytes) -> str:
    """The end of what a child wrote to its standard error, to be put behind how it ended."""
    last = errors.decode("utf-8", "replace").strip().splitlines()[-3:]
    return f"; its last words: {' | '.join(last)}" if last else ""

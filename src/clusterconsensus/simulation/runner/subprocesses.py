"""Helpers for running Python subprocesses and describing their failures."""

import os
import subprocess
import sys


def environment(**more: str) -> dict[str, str]:
    """Return this process's environment, with a ``PYTHONPATH`` that finds the same modules."""
    here = os.getcwd()
    path = os.pathsep.join(entry or here for entry in sys.path)
    return {**os.environ, "PYTHONPATH": path, **more}


def answer(*arguments: str, given: bytes = b"", timeout: float = 60.0, **more: str) -> bytes:
    """Run a new Python interpreter with these arguments, and return its standard output.

    Arguments:
        given: The standard input.
        timeout: The time in seconds after which the process is killed.
        more: Additional environment variables.

    Raises:
        ChildProcessError: the process failed.
        TimeoutError: the process timed out.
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
        words = stderr_tail(error.stderr or b"")
        raise TimeoutError(f"timed out after {timeout:g} seconds{words}") from None
    if ended.returncode:
        raise ChildProcessError(describe_exit(ended.returncode) + stderr_tail(ended.stderr))
    return ended.stdout


def describe_exit(code: int) -> str:
    """Describe an exit code."""
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"


def stderr_tail(errors: bytes) -> str:
    """Format the last lines of a standard error output as a suffix for an error message."""
    last = errors.decode("utf-8", "replace").strip().splitlines()[-3:]
    return f"; stderr: {' | '.join(last)}" if last else ""

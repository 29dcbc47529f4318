"""Runs a command to its end, within a time limit."""

import subprocess

from tests.harness.processes import Process, kill_tree
from tests.support.patience import PATIENCE

COMMAND_SECONDS = 5 * PATIENCE
"""The default time limit. It only catches hangs."""
LONG_SECONDS = 3600
"""The time limit for an installation, a build or a run of many tests."""


def run_process(
    command,
    *,
    timeout=COMMAND_SECONDS,
    input=None,
    capture_output=False,
    check=False,
    is_group=True,
    **options,
):
    """Run a command like ``subprocess.run``, and leave none of its processes behind.

    After a timeout or an interruption, all its descendants are killed. By default it has no input.

    Arguments:
        is_group: Start a session, and kill what is left of its process group at the end. Pass False
            if the command needs the terminal, calls ``setsid``, or leaves a process on purpose.
        options: Those of ``Process``.
    """
    pipes = {} if input is None else {"stdin": subprocess.PIPE}
    if capture_output:
        pipes |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Process(command, is_group=is_group, **pipes, **options) as process:
        try:
            outputs = process.communicate(input, timeout)
        finally:
            if process.returncode is None:
                kill_tree(process.pid)
    done = subprocess.CompletedProcess(process.args, process.returncode, *outputs)
    if check:
        done.check_returncode()
    return done


def process_output(command, **options):
    """Return the standard output of a command that must succeed; see ``run_process``."""
    return run_process(command, stdout=subprocess.PIPE, check=True, **options).stdout

"""Runs a function in a forked child."""

import os
import signal
import traceback

from tests.harness.processes import kill_group
from tests.harness.waiting import until
from tests.support.patience import PATIENCE


class Fork:
    """A child that calls ``work`` and never returns to the caller's code.

    Its exit status is the function's result (0 for None), or 1 after an error. At the end of the
    ``with`` block it is killed with its process group, and reaped.
    """

    def __init__(self, work):
        self.status = None
        self.pid = os.fork()
        if not self.pid:
            status = 1
            try:
                os.setpgid(0, 0)
                status = int(work() or 0)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(status)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.status is None:
            os.kill(self.pid, signal.SIGKILL)  # it may not have its group yet
        kill_group(self.pid)
        self._reap(0)

    def wait(self, seconds=PATIENCE):
        """Return the exit status, or raise ``WaitError``."""
        until(lambda: self._reap(os.WNOHANG), "the forked child has exited", seconds=seconds)
        return self.status

    def _reap(self, flags):
        if self.status is None:
            pid, status = os.waitpid(self.pid, flags)
            if pid:
                self.status = os.waitstatus_to_exitcode(status)
        return self.status is not None

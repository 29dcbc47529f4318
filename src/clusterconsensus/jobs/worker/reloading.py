"""``--reload``: restarts a worker when its code has changed, and the new code can be loaded.

The worker stops as after a signal, so running jobs finish. Django's reloader would end them.
"""

import inspect
import logging
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable

from clusterconsensus.jobs.worker import threads_child

CHECK_VARIABLE = "_CLUSTERCONSENSUS_CHECK"
"""Makes the worker command load the program, and exit."""

POLL_SECONDS = 1.0

_BEGAN = time.time()  # before the program is imported

logger = logging.getLogger("clusterconsensus.jobs")


def is_check() -> bool:
    """Return whether this process must only show that the program can be loaded."""
    return CHECK_VARIABLE in os.environ


def module_files() -> list[str]:
    """Return the files of the imported modules, without loading lazy ones."""
    files = (inspect.getattr_static(each, "__file__", None) for each in list(sys.modules.values()))
    return [each for each in files if isinstance(each, str)]


class Reloader:
    """Watches the ``files`` of a program."""

    def __init__(self, files: Callable[[], Iterable[object]] = module_files) -> None:
        self.has_changed = False
        """Whether changed code has been loaded successfully, so that the worker must restart."""
        self._files = files
        self._modified_at: dict[str, float] = {}
        self._traceback_files: list[str] = []
        """The files in the traceback of a failed check, which this process may not have loaded."""
        self._lock = threading.Lock()
        self._is_broken = False
        """Whether the latest check failed to load the program."""

    def start(self, stop: Callable[[], None]) -> None:
        """Call ``stop`` in another thread when the worker must restart."""

        def watch() -> None:
            while not (self.is_loadable() and self.has_changed):
                time.sleep(POLL_SECONDS)
            stop()

        threading.Thread(target=watch, name="clusterconsensus reload", daemon=True).start()

    def is_loadable(self) -> bool:
        """Poll the files, and return whether the program can be loaded.

        If a file has changed, a *check* loads the program in another process, and sets
        ``has_changed`` if that succeeds. Otherwise the previous result holds.
        """
        with self._lock:
            paths = {*map(str, self._files()), *self._traceback_files}
            changed = [each for each in paths if self._poll_file(each)]
            if changed:
                self._check_program(changed[0])
            return not self._is_broken

    def _poll_file(self, path: str) -> bool:
        """Record a file's modification time, and return whether it differs from the last one.

        At its first poll, a file counts as changed if it was modified after this process began.
        """
        try:
            modified = os.stat(path).st_mtime
        except OSError:
            return False
        previous = self._modified_at.get(path)
        self._modified_at[path] = modified
        if previous is None:
            # A file that is dated in the future would otherwise restart every new worker.
            return _BEGAN < modified <= time.time()
        return modified != previous

    def _check_program(self, path: str) -> None:
        """Load the program in another process after a file has changed, and log the result."""
        check = subprocess.run(
            threads_child.command_line(),
            cwd=threads_child.DIRECTORY,
            env=os.environ | {CHECK_VARIABLE: "1"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
        )
        errors = check.stderr.decode(errors="replace")
        self._is_broken = check.returncode != 0
        self._traceback_files = re.findall('File "(.+?)"', errors)
        if self._is_broken:
            logger.error(
                "%s has changed, but failed to load: keeping the old code\n%s", path, errors
            )
        elif not self.has_changed:
            logger.warning("%s has changed: restarting", path)
            self.has_changed = True

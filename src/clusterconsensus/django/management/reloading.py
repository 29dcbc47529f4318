"""Restarts the worker when its code has changed.

Django's reloader would run the worker outside the main thread, which needs to receive its signals,
and would end running tasks at once. So only its watcher is used, and the process replaces itself.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

from django.utils import autoreload

logger = logging.getLogger("clusterconsensus.django")


class Reloader:
    """A thread that stops the worker after a change. ``pythonpath`` is the command's option."""

    def __init__(self, pythonpath: str | None) -> None:
        self._command = [*map(str, autoreload.get_child_arguments())]
        manage = self._command[: 1 - len(sys.argv)]
        self._check = [*manage, "check", f"--pythonpath={pythonpath or ''}"]
        self.has_changed = False
        autoreload.file_changed.connect(self._on_change, weak=False)
        watch = autoreload.get_reloader().run
        threading.Thread(target=watch, args=[threading.main_thread()], daemon=True).start()

    def restart(self) -> None:
        """Replace this process, after a change has stopped the worker."""
        sys.stdout.flush()
        os.execv(self._command[0], self._command)

    def _on_change(self, file_path: Path, **details: object) -> bool:
        if not self.has_changed:
            if subprocess.run(self._check, stdout=subprocess.DEVNULL, check=False).returncode:
                logger.error("%s has changed, but `check` failed: keeping the old code", file_path)
            else:
                logger.warning("%s has changed: restarting", file_path)
                self.has_changed = True
                os.kill(os.getpid(), signal.SIGTERM)
        return True  # or else Django would end the watching thread

"""The output of ``history``: results, notes and progress, but nothing that the application prints.

A progress bar would not do, because results arrive on the same terminal while it is shown.
"""

import contextlib
import io
import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import TextIO

from clusterconsensus.cli.progress import LINE_SECONDS
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.util.printable import LONGEST_ERROR, printable

TERMINAL_SECONDS = 1.0
"""The interval between two updates of the progress on a terminal."""


class Console:
    """The command's standard output and standard error."""

    def __init__(self, output: TextIO, errors: TextIO) -> None:
        self._output = output
        self._errors = errors
        self._is_terminal = errors.isatty()
        self._pause_seconds = TERMINAL_SECONDS if self._is_terminal else LINE_SECONDS
        self._due_at = time.monotonic() + self._pause_seconds
        self._progress_width = 0
        """The length of the progress text that is on the terminal's last line."""

    def write(self, text: str) -> None:
        """Write a result, which must be safe for a terminal."""
        self.clear_progress()
        self._output.write(text)

    def note(self, text: str) -> None:
        """Write a line to standard error, after all results so far."""
        self.clear_progress()
        self._output.flush()
        print(printable(text, LONGEST_ERROR), file=self._errors, flush=True)

    def show_progress(self, describe: Callable[[], str]) -> None:
        """Show the text that a function returns, unless the last update was recent."""
        now = time.monotonic()
        if now < self._due_at:
            return
        self._due_at = now + self._pause_seconds
        text = printable(describe())
        self.clear_progress()
        self._output.flush()
        print(text, end="" if self._is_terminal else "\n", file=self._errors, flush=True)
        self._progress_width = len(text) if self._is_terminal else 0

    def clear_progress(self) -> None:
        if self._progress_width:
            print(f"\r{' ' * self._progress_width}\r", end="", file=self._errors, flush=True)
            self._progress_width = 0


class WatchedFiles(RealFiles):
    """The real file system, whose reads count as progress while nothing is replayed."""

    def __init__(self, console: Console) -> None:
        self._console = console

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        self._console.show_progress(lambda: f"reading {os.path.basename(path)}: {offset:,} bytes")
        return super().read(path, offset, size)


@contextlib.contextmanager
def exclusive_console() -> Iterator[Console]:
    """Provide the console, and meanwhile discard whatever else is printed."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    console = Console(sys.stdout, sys.stderr)
    with (
        open(os.devnull, "w", errors="ignore") as nowhere,
        contextlib.redirect_stdout(nowhere),
        contextlib.redirect_stderr(nowhere),
    ):
        try:
            yield console
        finally:
            console.clear_progress()

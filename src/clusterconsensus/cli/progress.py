"""Progress display for long runs: a bar on a terminal, and periodic lines elsewhere.

The bar needs ``rich``. The caller's thread draws it, because a background thread would disturb a
simulation that runs in this process.
"""

import contextlib
import sys
import time
from collections.abc import Iterator
from typing import Protocol, TextIO

LINE_SECONDS = 10.0
"""Minimum interval between progress lines when there is no bar."""

DRAW_SECONDS = 0.1
MIN_BAR_COLUMNS = 60
"""A narrower terminal shows only the text."""


class Progress(Protocol):
    """A display for the progress of a run."""

    def show(self, done: float, text: str) -> None:
        """Show that ``done`` units of the total are complete, with ``text`` as the label."""
        ...


class _Lines:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._next = time.monotonic() + LINE_SECONDS

    def show(self, done: float, text: str) -> None:
        now = time.monotonic()
        if now >= self._next:
            self._next = now + LINE_SECONDS
            print(text, file=self._stream, flush=True)


class _Nothing:
    def show(self, done: float, text: str) -> None:
        """Show nothing, because the output is machine-readable."""


@contextlib.contextmanager
def progress(
    total: float, *, quiet: bool = False, stream: TextIO | None = None
) -> Iterator[Progress]:
    """Provide a progress display for the duration of a ``with`` block.

    Arguments:
        total: The value of ``done`` at which the run is complete.
        quiet: Show nothing at all.
        stream: The stream to write to, by default standard output.
    """
    stream = stream or sys.stdout
    if quiet:
        yield _Nothing()
        return
    if not stream.isatty():
        yield _Lines(stream)
        return
    try:
        from rich.console import Console
        from rich.live import Live
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text
    except ModuleNotFoundError:
        yield _Lines(stream)
        return

    console = Console(file=stream, highlight=False)
    if console.is_dumb_terminal:
        yield _Lines(stream)
        return

    class Bar:
        """A progress bar on the last line of the terminal."""

        def __init__(self, live: Live) -> None:
            self._live = live
            self._next = 0.0

        def show(self, done: float, text: str) -> None:
            now = time.monotonic()
            if now < self._next:
                return
            self._next = now + DRAW_SECONDS
            line = Table.grid(padding=(0, 1), expand=True)
            words = Text(text, no_wrap=True, overflow="ellipsis")
            if console.width >= MIN_BAR_COLUMNS:
                line.add_column(ratio=1)
                line.add_column(no_wrap=True)
                line.add_row(ProgressBar(total, min(done, total), complete_style="green"), words)
            else:
                line.add_row(words)
            self._live.update(line, refresh=True)

    with Live(console=console, auto_refresh=False, transient=True) as live:
        yield Bar(live)

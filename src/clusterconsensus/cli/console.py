"""Terminal size detection and sparklines."""

import os
import sys
from collections.abc import Iterable

from rich.console import Console, ConsoleDimensions

MIN_COLUMNS = 20
USUAL_SIZE = ConsoleDimensions(80, 24)

BARS = "▁▂▃▄▅▆▇█"
ASCII_BARS = ".:-=+*#@"


class PipeConsole(Console):
    """A console that raises ``BrokenPipeError`` when its reader closes the pipe."""

    def on_broken_pipe(self) -> None:
        """Raise instead of exiting as rich does, so that the caller can clean up."""
        raise BrokenPipeError("the standard output is closed")


def make_console() -> Console:
    """Create a console for standard output, with a usable width."""
    console = PipeConsole(highlight=False, emoji=False)
    size = terminal_size()
    if size is not None:
        console.size = size
    if console.width <= 0:  # COLUMNS=0 means unknown
        console.width = USUAL_SIZE.width
    console.width = max(console.width, MIN_COLUMNS)
    return console


def terminal_size() -> ConsoleDimensions | None:
    """Return the terminal's size, or None if standard output is not a terminal."""
    try:
        size = os.get_terminal_size(sys.stdout.fileno())
    except OSError, ValueError:
        return None
    if size.columns <= 0 or size.lines <= 0:  # the terminal's size was never set
        return USUAL_SIZE
    return ConsoleDimensions(size.columns, size.lines)


def bars(values: Iterable[float], width: int, console: Console) -> str:
    """Draw the latest values as a sparkline, scaled to the highest of them."""
    steps = ASCII_BARS if console.options.ascii_only else BARS
    shown = list(values)[-width:] if width > 0 else []
    highest = max(shown, default=0.0) or 1.0
    return "".join(steps[min(len(steps) - 1, int(each / highest * len(steps)))] for each in shown)

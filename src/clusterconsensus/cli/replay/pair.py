"""The two processes of one *pass* over the logged calls."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from clusterconsensus.cli.progress import Progress
from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import Applied, Code, Mode
from clusterconsensus.cli.replay.process import Process, ask_all, started
from clusterconsensus.cli.replay.source import Source
from clusterconsensus.cli.replay.states import States


@dataclass(frozen=True)
class Edit:
    """The two versions of the code, and what all of their passes share."""

    previous: Code
    current: Code
    display: Progress
    unfilled: set[int] = field(default_factory=set)
    """See ``States``."""


class Position:
    """The number of calls that a pass has applied, which the display shows."""

    def __init__(self, display: Progress, task: str, total: int) -> None:
        self.calls = 0
        self._display = display
        self._task = task
        self._total = total

    def move(self, count: int) -> None:
        """Count further calls."""
        self.calls += count

    def show(self) -> None:
        """Update the display."""
        text = f"{self._task}: {self.calls:,} of {self._total:,} calls"
        self._display.show(self.calls / max(self._total, 1), text)


class Pair:
    """The processes of both versions. In each list, the previous code comes first.

    Raises:
        SettingsError: the code cannot be imported, or has ended its process.
    """

    def __init__(self, previous: Process, current: Process, path: str, position: Position) -> None:
        self.processes = previous, current
        self.position = position
        self.states = States(previous, current, f"{path}.saved")
        self.loaded = previous.loaded(), current.loaded()
        self.installed = previous.receive(Applied), current.receive(Applied)
        """The result of loading the saved state."""

    def advance(self, count: int) -> list[Applied]:
        """Apply up to ``count`` calls. The caller moves the position."""
        return ask_all(self.processes, messages.Advance(count), Applied)


@contextmanager
def new_pass(edit: Edit, source: Source, mode: Mode, position: Position) -> Iterator[Pair]:
    """Start both versions at the beginning of a source."""
    with (
        started(edit.previous, source.path, mode, position.show) as previous,
        started(edit.current, source.path, mode, position.show) as current,
    ):
        pair = Pair(previous, current, source.path, position)
        pair.states.unfilled = edit.unfilled
        yield pair

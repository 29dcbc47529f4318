"""The data that the demo displays. The supervisor updates it, and the views read it."""

import time
from collections import deque
from dataclasses import dataclass, field
from typing import Protocol

from clusterconsensus.cli.demo.processes import ProcessState
from clusterconsensus.cli.demo.protocol import Status

MAX_EVENTS = 100
MAX_RATES = 600


@dataclass
class MemberScene:
    """One member's process state and last reported status."""

    id: str
    process: ProcessState = ProcessState.DOWN
    pid: int | None = None
    status: Status | None = None
    """The member's status, or None if it does not respond."""


@dataclass
class Scene:
    """The demo's current state, as the views display it."""

    seed: int
    members: list[MemberScene]
    phase: str = "starting"
    acknowledged: int = 0
    unknown: int = 0
    faults_planned: int = 0
    failover_seconds: list[float] = field(default_factory=list)
    rates: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_RATES))
    """Acknowledged transfers per second, one sample per poll of the journals."""
    events: deque[tuple[float, str]] = field(default_factory=lambda: deque(maxlen=MAX_EVENTS))
    """Event messages, each with the seconds since the start."""
    began: float = field(default_factory=time.monotonic)

    @property
    def seconds(self) -> float:
        """Seconds since the run started."""
        return time.monotonic() - self.began


class View(Protocol):
    """A display for a scene."""

    def start(self, scene: Scene) -> None:
        """Start the display."""
        ...

    def event(self, scene: Scene) -> None:
        """Show the newest entry of ``scene.events``."""
        ...

    def refresh(self, scene: Scene) -> None:
        """Update the display. Called several times a second."""
        ...

    def close(self, scene: Scene) -> None:
        """Stop the display. Called once, also after an error."""
        ...


class NoView:
    """Shows nothing: for ``--json``."""

    def start(self, scene: Scene) -> None: ...

    def event(self, scene: Scene) -> None: ...

    def refresh(self, scene: Scene) -> None: ...

    def close(self, scene: Scene) -> None: ...

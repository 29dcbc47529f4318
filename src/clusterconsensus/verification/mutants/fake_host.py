"""A running member of which one part alone is real: it notes what that part does with the rest."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.types import NOBODY, Incarnation, Member
from clusterconsensus.errors import DiskFullError, RemovedError
from clusterconsensus.runtime.host import MemberComponents
from clusterconsensus.runtime.messenger import Messenger
from clusterconsensus.runtime.status import ParticipantEvent
from clusterconsensus.settings import Settings


class FakeHost:
    """A ``Host``, and the ``Messenger`` of it.

    Arguments:
        settings: The member's.
        parts: What the real part needs of ``MemberComponents``, by name.
    """

    def __init__(self, settings: Settings | None = None, **parts: Any) -> None:
        self.now = 1_000.0
        self.settings = settings or Settings()
        environment = SimpleNamespace(wall_seconds=lambda: 1.0, pause=lambda seconds: None)
        held = {"environment": environment, "settings": self.settings, **parts}
        self.parts = cast(MemberComponents, SimpleNamespace(**held))
        self.messenger = cast(Messenger, self)
        self.leader: Incarnation | None = None
        self.first_number = 1
        self.asked: list[tuple[Incarnation, events.Event | messages.Message]] = []
        """All that was put into the own inbox (NOBODY) or sent to a member, in order."""
        self.contacted: list[tuple[Member, messages.Message]] = []
        """What was sent to addresses."""
        self.wakes = 0
        self.published: list[ParticipantEvent] = []
        self.failures: list[Exception] = []
        self.shortage: DiskFullError | None = None
        self.shortages: list[DiskFullError | None] = []
        self.installs = 0
        self.backlog = 0.0
        self.unreached = ""

    def clock(self) -> float:
        """Stands still but for what is done to ``now``."""
        return self.now

    @property
    def groups(self) -> list[tuple[Incarnation, int, messages.Group]]:
        """Everything that was to be appended: by whom, under which number, and what."""
        return [
            (to, asked.attempt, asked.group)
            for to, asked in self.asked
            if isinstance(asked, events.SubmitLocal | messages.Submit)
        ]

    # -- Host

    def enter(self, event: events.Event, /) -> None:
        self.asked.append((NOBODY, event))

    def post(self, event: events.Event) -> None:
        self.enter(event)

    def wake(self) -> None:
        self.wakes += 1

    def publish(self, event: ParticipantEvent) -> None:
        self.published.append(event)

    def fail(self, error: Exception) -> None:
        self.failures.append(error)

    def note_shortage(self, error: DiskFullError | None) -> None:
        self.shortages.append(error)

    def why_no_master(self) -> str:
        return ""

    def follow(self, leader: Incarnation | None) -> None:
        self.leader = leader

    def on_installed(self) -> None:
        self.installs += 1

    def on_removed(self, error: RemovedError) -> None:
        self.failures.append(error)

    # -- Messenger

    def send(self, to: Incarnation, message: messages.Message) -> None:
        self.asked.append((to, message))

    def contact(self, to: Member, message: messages.Message) -> None:
        self.contacted.append((to, message))

    def backlog_seconds(self, to: Incarnation) -> float:
        return self.backlog

    def obstacle(self, to: Member) -> str:
        return self.unreached

"""A fake host for testing one runtime component in isolation."""

from types import SimpleNamespace
from typing import Any, cast

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.types import NO_MEMBER, Incarnation, Member
from clusterconsensus.errors import DiskFullError, RemovedError
from clusterconsensus.runtime.environment import Probes
from clusterconsensus.runtime.host import MemberComponents, SnapshotCost
from clusterconsensus.runtime.messenger import Messenger
from clusterconsensus.runtime.status import ParticipantEvent
from clusterconsensus.settings import Settings


class FakeHost:
    """A fake ``Host`` and ``Messenger`` that records the calls it receives.

    Arguments:
        settings: The member's settings.
        parts: The attributes of ``MemberComponents`` that the tested component needs.
    """

    def __init__(self, settings: Settings | None = None, **parts: Any) -> None:
        self.now = 1_000.0
        self.settings = settings or Settings()
        environment = SimpleNamespace(
            wall_seconds=lambda: 1.0,
            pause=lambda seconds: None,
            cpu_seconds=lambda: 0.0,
            internals=Probes(),
        )
        held = {
            "environment": environment,
            "settings": self.settings,
            "forker": None,
            "resumed_cost": SnapshotCost(),
            **parts,
        }
        self.parts = cast(MemberComponents, SimpleNamespace(**held))
        self.messenger = cast(Messenger, self)
        self.serving = True
        self.leader: Incarnation | None = None
        self.first_number = 1
        self.asked: list[tuple[Incarnation, events.Event | messages.Message]] = []
        """Every message sent and every local event posted (recipient ``NO_MEMBER``), in order."""
        self.contacted: list[tuple[Member, messages.Message]] = []
        """The messages sent by address, through ``contact``."""
        self.wakes = 0
        self.published: list[ParticipantEvent] = []
        self.failures: list[Exception] = []
        self.shortage: DiskFullError | None = None
        self.shortages: list[DiskFullError | None] = []
        self.backlog = 0.0

    def clock(self) -> float:
        """Return ``now``, which only the test advances."""
        return self.now

    @property
    def groups(self) -> list[tuple[Incarnation, int, messages.Group]]:
        """The recipient, attempt number and request group of every submit."""
        return [
            (to, asked.attempt, asked.group)
            for to, asked in self.asked
            if isinstance(asked, events.SubmitLocal | messages.Submit)
        ]

    # -- Host

    def enqueue_event(self, event: events.Event, /) -> None:
        self.asked.append((NO_MEMBER, event))

    def post(self, event: events.Event) -> None:
        self.enqueue_event(event)

    def update_core(self, event: events.Update) -> None:
        self.enqueue_event(event)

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
        """Do nothing: no check observes installs."""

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
        return ""

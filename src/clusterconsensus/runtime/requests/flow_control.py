"""How much may be on its way to whoever leads, and when it is sent again.

**Window.** A leader that is given more than it can take refuses it, a queue that is given more than
it can hold drops the oldest, and either way all of it has to travel again. And what a follower has
to say as a voter goes the same way: it may not wait behind seconds of changes. So a member bounds
what it sends by a *congestion window*, as TCP does: it grows with every quick answer, and shrinks
when answers are slow, are refusals, or stay away. The rest waits where it is.

**Retransmission.** Whoever leads answers in the order in which it was asked. So while answers come,
what was sent behind them is on its way, however long that takes: to repeat it would only make the
way longer for everything else. It is lost, most likely, when the *oldest* request is not answered
for a while: so does TCP judge what it has sent.
"""

from __future__ import annotations

from collections.abc import Callable

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.types import ITSELF, Incarnation
from clusterconsensus.runtime.host import Host
from clusterconsensus.settings import MIB

LEAST_BYTES = 1 * MIB
QUICK_PART = 4
"""An answer is quick within such a part of ``election_timeout_seconds``."""
REFUSED_PAUSE_SECONDS = 0.02
REFUSED_BYTES_PER_SECOND = 4 * MIB


def pause_seconds(size: int) -> float:
    """How long so many refused bytes wait before they are sent again: whoever does not lead any
    more refuses them until another is known."""
    return REFUSED_PAUSE_SECONDS + size / REFUSED_BYTES_PER_SECOND


class SendWindow:
    """Shared by all that one member sends to be appended.

    Arguments:
        host: The running member; ``window_bytes`` is the most that is ever on its way.
    """

    def __init__(
        self, host: Host, screen: Callable[[messages.Group], messages.Group] = lambda group: group
    ) -> None:
        settings = host.settings
        self._host = host
        self._screen = screen
        self._least = min(LEAST_BYTES, settings.window_bytes)
        self._most = settings.window_bytes
        self._size = self._least
        self._quick_seconds = settings.election_timeout_seconds / QUICK_PART
        self._sent = 0
        self._is_awaited = False

    def is_open(self) -> bool:
        """Whether another message may leave now; if not, a turn is asked for as soon as it may."""
        if self._sent < self._size:
            return True
        self._is_awaited = True
        return False

    def send(self, leader: Incarnation, attempt: int, group: messages.Group, size: int) -> None:
        """Have whoever leads append a group: this member's own core, or another member."""
        if leader == ITSELF:
            self._host.enter(events.SubmitLocal(attempt, self._screen(group)))
        else:
            self._host.messenger.send(leader, messages.Submit(attempt, group))
        self._sent += size

    def on_answered(self, size: int, seconds: float) -> None:
        """They have their outcomes, so long after they were sent."""
        if seconds <= self._quick_seconds:
            self._size = min(self._most, self._size + size)
        else:
            self._size = max(self._least, self._size - size)
        self.on_ended(size)

    def on_ended(self, size: int) -> None:
        """They are not on their way any more."""
        self._sent -= size
        if self._is_awaited:
            self._is_awaited = False
            self._host.wake()

    def narrow(self) -> None:
        """The leader takes nothing more, or stays silent."""
        self._size = max(self._least, self._size // 2)


class RetransmissionTimer:
    """Watches the oldest request without an answer.

    Arguments:
        seconds: How long that may go without one.
        clock: Seconds.
    """

    def __init__(self, seconds: float, clock: Callable[[], float]) -> None:
        self._seconds = seconds
        self._clock = clock
        self._oldest = 0
        self._since = 0.0

    def expires(self, oldest: int, sent_at: float) -> float:
        """When the request of this number has waited too long. To be asked in each turn, so that it
        is known since when it is the oldest."""
        if oldest != self._oldest:
            self._oldest = oldest
            self._since = self._clock()
        return max(sent_at, self._since) + self._seconds

    def restart(self) -> None:
        """What could be sent again is."""
        self._since = self._clock()

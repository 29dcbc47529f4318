"""Flow control and retransmission for changes sent to the master.

**Window.** An overloaded master rejects requests and a full send queue drops the oldest; either way
they must be resent. A follower's acknowledgements share the connection and must not queue after
seconds of changes. A member therefore uses a *congestion window*, like TCP. It grows with each fast
response, and shrinks on slow responses, rejections and timeouts. Other requests stay queued
locally.

**Retransmission.** The master responds in request order. While responses keep arriving, later
requests are still in flight, and resending them would only add load. As in TCP, loss is assumed
only when the *oldest* request times out.
"""

from collections.abc import Callable

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.types import ITSELF, Incarnation
from clusterconsensus.runtime.host import Host
from clusterconsensus.settings import MIB

LEAST_BYTES = 1 * MIB
FAST_RESPONSE_DIVISOR = 4
"""A response is fast if it arrives within the election timeout divided by this number."""
REFUSED_PAUSE_SECONDS = 0.02
REFUSED_BYTES_PER_SECOND = 4 * MIB


def pause_seconds(size: int) -> float:
    """Return the delay before ``size`` rejected bytes are resent.

    A former master keeps rejecting them until the new one is known.
    """
    return REFUSED_PAUSE_SECONDS + size / REFUSED_BYTES_PER_SECOND


class SendWindow:
    """The congestion window shared by all changes that one member sends to the master.

    Arguments:
        host: The running member. Its ``window_bytes`` setting is the maximum window size.
        deliver: Passes a group and its attempt number to a master; by default without checks.
    """

    def __init__(
        self,
        host: Host,
        deliver: Callable[[Incarnation, int, messages.Group], None] | None = None,
    ) -> None:
        """Prepare a congestion window, which fast responses widen and slow ones narrow."""
        settings = host.settings
        self._host = host
        self._deliver = deliver or self._deliver_directly
        """Passes a group of requests and its attempt number to the master."""
        self._min_size = min(LEAST_BYTES, settings.window_bytes)
        self._max_size = settings.window_bytes
        self._size = self._min_size
        """The current limit on the bytes in flight."""
        self._fast_response_seconds = settings.election_timeout_seconds / FAST_RESPONSE_DIVISOR
        self._in_flight_size = 0
        self._has_blocked_sender = False
        """Whether a sender found the window full, so that its opening must wake the driver."""

    def is_open(self) -> bool:
        """Return whether another message may be sent; if not, wake the driver once it may."""
        if self._in_flight_size < self._size:
            return True
        self._has_blocked_sender = True
        return False

    def send(self, leader: Incarnation, attempt: int, group: messages.Group, size: int) -> None:
        """Send a group of requests to the master, which may be the local core."""
        self._deliver(leader, attempt, group)
        self._in_flight_size += size

    def _deliver_directly(self, leader: Incarnation, attempt: int, group: messages.Group) -> None:
        if leader == ITSELF:
            self._host.enqueue_event(events.SubmitLocal(attempt, group))
        else:
            self._host.messenger.send(leader, messages.Submit(attempt, group))

    def on_answered(self, size: int, seconds: float) -> None:
        """Release ``size`` acknowledged bytes, and adapt the window to the response time."""
        if seconds <= self._fast_response_seconds:
            self._size = min(self._max_size, self._size + size)
        else:
            self._size = max(self._min_size, self._size - size)
        self.on_ended(size)

    def on_ended(self, size: int) -> None:
        """Release ``size`` bytes that are no longer in flight."""
        self._in_flight_size -= size
        if self._has_blocked_sender:
            self._has_blocked_sender = False
            self._host.wake()

    def narrow(self) -> None:
        """Halve the window after a rejection or a timeout."""
        self._size = max(self._min_size, self._size // 2)


class RetransmissionTimer:
    """A timer for the oldest unanswered request.

    Arguments:
        seconds: The retransmission timeout.
        clock: Returns the monotonic time in seconds.
    """

    def __init__(self, seconds: float, clock: Callable[[], float]) -> None:
        self._seconds = seconds
        self._clock = clock
        self._oldest = 0
        self._started_at = 0.0

    def expires(self, oldest: int, sent_at: float) -> float:
        """Return when the request ``oldest`` is due for retransmission.

        The timeout counts from when the request was sent or became the oldest, whichever is later,
        because the master responds in order. Call this in every driver iteration, so that the timer
        notices a new oldest request.
        """
        if oldest != self._oldest:
            self._oldest = oldest
            self._started_at = self._clock()
        return max(sent_at, self._started_at) + self._seconds

    def restart(self) -> None:
        """Restart the timer after a retransmission."""
        self._started_at = self._clock()

"""Base classes for requests that are resent until a response arrives.

They suit idempotent requests: reads, membership changes and joins. State changes are deduplicated
by sessions instead (``submits``, ``client_sessions``).
"""

import asyncio
import math
from abc import ABC, abstractmethod

from clusterconsensus.errors import ConsensusError
from clusterconsensus.runtime.host import Host

RETRY_SOON_SECONDS = 0.05
"""Delay before a request is retried after a temporary rejection."""


class PendingRequest(ABC):
    """A request that awaits a response."""

    __slots__ = ("deadline", "sent_at")

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.sent_at = -math.inf

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting."""
        return False

    @abstractmethod
    def settle(self, error: ConsensusError | None = None) -> None:
        """Complete the request, or fail it with ``error``, and wake its callers."""


class AwaitedRequest(PendingRequest):
    """One request with one caller."""

    __slots__ = ("future", "last_refusal")

    def __init__(self, deadline: float) -> None:
        super().__init__(deadline)
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.last_refusal = ""

    @property
    def is_abandoned(self) -> bool:
        """See ``PendingRequest``."""
        return self.future.done()

    def settle(self, error: ConsensusError | None = None) -> None:
        """See ``PendingRequest``."""
        if self.future.done():
            return
        if error is None:
            self.future.set_result(None)
        else:
            self.future.set_exception(error)


class PendingRequests[RequestT: PendingRequest](ABC):
    """The pending requests of one kind, by request number.

    Arguments:
        host: The running member.
        first_number: The first request number. It must differ between runs, and between kinds that
            share a response type.
    """

    def __init__(self, host: Host, first_number: int) -> None:
        self._host = host
        self._settings = host.settings
        self._clock = host.clock
        self._waiting: dict[int, RequestT] = {}
        self._next_number = first_number

    def __len__(self) -> int:
        return len(self._waiting)

    def _add(self, request: RequestT) -> None:
        """Queue a request for the next driver iteration."""
        self._waiting[self._next_number] = request
        self._next_number += 1
        self._host.wake()

    def _expires(self, timeout: float | None) -> float:
        """Return the deadline of a call that starts now, and may take ``timeout`` seconds.

        The default is the setting ``read_timeout_seconds``, which also covers membership changes.
        """
        seconds = self._settings.read_timeout_seconds if timeout is None else timeout
        try:
            return self._clock() + seconds
        except TypeError:
            raise TypeError(
                f"the timeout must be a number of seconds, not {timeout!r:.80}"
            ) from None

    def on_leader(self) -> None:
        """Mark every request for resending because the master changed or was lost."""
        for request in self._waiting.values():
            request.sent_at = -math.inf

    def flush(self) -> None:
        """Send the requests that are new or due for a retry."""
        if not self._waiting or not self._may_send():
            return
        now = self._clock()
        for number, request in tuple(self._waiting.items()):
            if request.is_abandoned:
                del self._waiting[number]
            elif now - request.sent_at >= self._settings.retry_seconds:
                request.sent_at = now
                self._send(number, request)

    def _may_send(self) -> bool:
        return self._host.leader is not None

    @abstractmethod
    def _send(self, number: int, request: RequestT) -> None: ...

    def _retry_soon(self, request: RequestT, seconds: float = RETRY_SOON_SECONDS) -> None:
        request.sent_at = self._clock() - self._settings.retry_seconds + seconds

    def _settle(self, number: int, error: ConsensusError | None = None) -> None:
        self._waiting.pop(number).settle(error)

    @property
    def deadline(self) -> float:
        """The time of the next retry or timeout; infinite if no request is pending."""
        soonest = math.inf
        may_send = self._may_send()
        retry_seconds = self._settings.retry_seconds
        for request in self._waiting.values():
            soonest = min(soonest, request.deadline)
            if may_send:
                soonest = min(soonest, request.sent_at + retry_seconds)
        return soonest

    def on_tick(self, now: float) -> None:
        """Fail the requests that have timed out."""
        for number, request in tuple(self._waiting.items()):
            if now >= request.deadline:
                self._settle(number, self._timeout_error(request))

    @abstractmethod
    def _timeout_error(self, request: RequestT) -> ConsensusError:
        """Return the error for a request that has timed out."""

    def close(self, error: ConsensusError) -> None:
        """Fail all pending requests with ``error``."""
        for number in tuple(self._waiting):
            self._settle(number, error)

"""The requests of one Kombu connection to its store, and how they behave when Kombu retries.

After an error, Kombu reconnects and repeats the call as often as the caller's policy says, in two
nested loops. If each attempt waited for the store's timeout, a task's ``delay()`` would block for
over a minute. So for some seconds after a failure, a request outside a worker's task begins with a
*probe*: a read with a short timeout. If the probe fails, the request fails without being sent.
"""

import math
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

from kombu.exceptions import OperationalError

from clusterconsensus.celery.outages import (
    BlockingStore,
    UnavailableError,
    call_in_loop,
    call_store,
    must_wait,
)
from clusterconsensus.celery.stores import StoreAccess
from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.sync.call_queue import LoopCall
from clusterconsensus.sync.wrapper import StoreLoop

PROBE_SECONDS = 0.25

PROBING_SECONDS = 6.0
"""How long a connection probes after a failure. The retries of Celery's default policy fit in."""


_command_pid: ContextVar[int] = ContextVar("command_pid", default=0)
"""The process that is executing a control command. A pool process can be forked within one."""


@contextmanager
def executing_command() -> Iterator[None]:
    """Let new connections skip their check, because a control command has just arrived.

    A worker can open a connection for its reply, which an outage must neither block nor fail.
    """
    token = _command_pid.set(os.getpid())
    try:
        yield
    finally:
        _command_pid.reset(token)


@dataclass
class Failures:
    """The latest failures of a Kombu connection, which outlast its reconnects."""

    probe_until: float = -math.inf
    """The monotonic time until which requests begin with a probe."""
    reason: str = ""
    """The text of the latest error, which a failed probe reports again."""
    has_failed_to_connect: bool = False
    """Whether the latest timeout was that of connecting, and no reconnect has followed it."""
    skips_next_check: bool = False
    """Whether the next ``StoreLink.check_available`` succeeds without contacting the store."""
    unconfirmed_task: object = None
    """The ``task`` of a failed ``StoreLink.send_once``, which the store may have received."""
    unknown_outcome: OutcomeUnknownError | None = None
    """The error with which ``store.retry`` sends that task at most once."""

    def note(self, error: OperationalError) -> None:
        """Begin to probe, because a request has failed in an outage."""
        self.probe_until = time.monotonic() + PROBING_SECONDS
        self.reason = str(error)

    def note_reconnect(self) -> None:
        """Record that Kombu is about to reconnect. If connecting had failed, let it succeed once.

        For a control command such as ``revoke``, Kombu reconnects without a limit, so the caller
        would block for the whole outage. Only a channel can recognise such a command, and raise an
        error that Kombu does not retry. Skipping one check lets the call reach a channel.
        """
        self.skips_next_check = self.has_failed_to_connect
        self.has_failed_to_connect = False


class StoreLink:
    """A connection's way to make requests to the store.

    ``access`` has the namespace of the broker's URL, and resolves the URL to a store. That can
    become another store when environment variables change, as between tests. The link keeps the
    store with which it was created.
    """

    def __init__(self, access: StoreAccess, failures: Failures) -> None:
        self.access = access
        self._held_store: BlockingStore | None = access.store
        """The store that the URL selected when the connection was made. None after ``release``."""
        self._failures = failures

    @property
    def store(self) -> BlockingStore:
        """The connection's store, or after ``release`` the one that the URL selects now."""
        return self.access.store if self._held_store is None else self._held_store

    def release(self) -> None:
        """Drop the reference to the store, because the connection has closed.

        Kombu keeps closed channels, and thus this link. The reference would prevent a store that
        the URL no longer selects from closing, and from stopping its cluster member.
        """
        self._held_store = None

    def check_available(self) -> None:
        """Raise ``UnavailableError`` unless a majority responds. The store may be full.

        ``Failures.note_reconnect`` and ``executing_command`` explain why a check can be skipped.
        """
        if _command_pid.get() == os.getpid():
            return
        failures = self._failures
        if failures.skips_next_check:
            failures.skips_next_check = False
            return
        self.probe_after_failure()
        try:
            self.call_async(self._read_any_key)
        except UnavailableError:
            failures.has_failed_to_connect = True
            raise
        failures.has_failed_to_connect = False

    def probe_after_failure(self) -> None:
        """Raise ``UnavailableError`` quickly if a request has just failed, and the outage lasts.

        A worker's task does not probe, because its requests wait for the end of the outage.
        """
        if time.monotonic() >= self._failures.probe_until or must_wait():
            return
        probe = self.begin(self._read_any_key)
        try:
            has_responded = probe.done.wait(PROBE_SECONDS) and probe.error is None
        finally:
            probe.cancel()
        if not has_responded:
            raise UnavailableError(self._failures.reason)
        self._failures.probe_until = -math.inf

    async def _read_any_key(self, store: BaseStore) -> None:
        await store.get(self.access.key_prefix)

    def call[ResultT](self, call: Callable[[], ResultT], *, is_idempotent: bool = True) -> ResultT:
        """Make a request through the blocking store."""
        return self._attempt(lambda: call_store(self.store, call, is_idempotent=is_idempotent))

    def call_async[ResultT](
        self, function: Callable[[BaseStore], Awaitable[ResultT]], *, is_idempotent: bool = True
    ) -> ResultT:
        """Make requests through the async store, and wait for their result."""
        return self._attempt(
            lambda: call_in_loop(self.store, function, is_idempotent=is_idempotent)
        )

    def _attempt[ResultT](self, request: Callable[[], ResultT]) -> ResultT:
        """Make a request, and record an outage, so that the next requests fail quickly."""
        self.probe_after_failure()
        try:
            return request()
        except UnavailableError as error:
            self._failures.note(error)
            raise

    def send_once(self, task: object, put: Callable[[], object]) -> None:
        """Enqueue a task with ``put``, at most once even if Kombu retries the call.

        If ``put`` fails and the store may have applied it, this method remembers the error and
        raises ``UnavailableError``, so that Kombu retries. The retry calls ``store.retry`` instead
        of ``put``, which applies the original request only if it was not applied before.

        ``task`` identifies a retry: it must be equal in retries, and differ for any other task or
        queue.
        """
        self.probe_after_failure()
        failures = self._failures
        if failures.unknown_outcome is not None and failures.unconfirmed_task == task:
            put = partial(self.store.retry, failures.unknown_outcome)
            failures.unconfirmed_task = None
            failures.unknown_outcome = None
        try:
            self.call(put, is_idempotent=False)
        except OperationalError as error:
            cause = error.__cause__
            if not (isinstance(cause, OutcomeUnknownError) and cause.retryable):
                raise
            failures.note(error)
            failures.unconfirmed_task = task
            failures.unknown_outcome = cause
            raise UnavailableError(str(error)) from cause

    def begin[ResultT](
        self,
        function: Callable[[BaseStore], Awaitable[ResultT]],
        *,
        on_done: Callable[[], None] | None = None,
    ) -> LoopCall[ResultT]:
        """Start work in the store's event loop, after the work that was begun earlier."""
        return call_store(self.store, partial(StoreLoop(self.store).begin, function, on_done))

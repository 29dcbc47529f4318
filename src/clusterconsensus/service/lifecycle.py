"""Starts and stops the listeners of ``Participant.from_env`` together with their member."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.runtime.exit_deadline import ExitDeadline
from clusterconsensus.service.listeners import Listeners

EXIT_SECONDS = 3.0
"""How long a program with ``exit_on_failure`` has to exit by itself after its member has failed."""
FAILED = 1
"""The exit status. A supervisor would take SIGTERM for a clean stop, and restart nothing."""

Step = Callable[[], Awaitable[None]]


class Lifecycle:
    """The order in which a member and its listeners start and stop.

    Arguments:
        listeners: The member's listeners.
        exit_on_failure: Whether the member's failure ends the process.
    """

    def __init__(self, listeners: Listeners, *, exit_on_failure: bool) -> None:
        self._listeners = listeners
        self._exit_on_failure = exit_on_failure
        self._deadline: ExitDeadline | None = None
        self._stack = AsyncExitStack()
        self._socket_lock = asyncio.Lock()
        """Keeps the member from releasing its directory while the socket is created there."""
        self._is_started = False
        self._is_stopping = False

    async def start(self, start_member: Step, close_all: Step) -> None:
        """Start the listeners and the member. A failure or a cancellation leaves none running."""
        if self._is_started or self._is_stopping:
            raise ParticipantClosedError("a participant can only be started once: create a new one")
        self._is_started = True
        try:
            if self._exit_on_failure:
                self._deadline = ExitDeadline(EXIT_SECONDS, FAILED)
                self._stack.callback(self._cancel_exit)
            await self._stack.enter_async_context(self._listeners.admin)
            await start_member()
        except BaseException:
            await self._stack.aclose()
            self._is_started = False  # the member decides whether it may try again
            raise
        try:
            async with self._socket_lock:
                if not self._is_stopping:
                    await self._stack.enter_async_context(self._listeners.socket())
        except BaseException:
            await close_all()
            raise

    async def stop(self, stop_member: Step) -> None:
        """Stop the member, then the listeners, whose grace period must not delay a successor."""
        self._is_stopping = True
        async with self._stack:
            try:
                async with self._socket_lock:
                    self._listeners.remove_socket_file()
            finally:
                await stop_member()

    def on_failed(self, error: Exception) -> None:
        """Start the countdown to the exit, if the program has asked for that."""
        deadline = self._deadline
        self._deadline = None  # nothing cancels it any more
        if deadline is not None:
            deadline.cause = f"the member has failed: {error}"
            deadline.start()

    def _cancel_exit(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()

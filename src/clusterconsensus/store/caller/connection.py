"""The base of every store object: its connection to the cluster and its lease keeper."""

from __future__ import annotations

import asyncio
import os
import random
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Literal, Protocol, TypeVar
from weakref import WeakValueDictionary

from clusterconsensus.errors import OutcomeUnknownError
from clusterconsensus.store.caller.background import background_context
from clusterconsensus.store.caller.fallback import Fallback, Mutexes
from clusterconsensus.store.caller.keeper import LeaseKeeper
from clusterconsensus.store.caller.lag import LagDetector
from clusterconsensus.store.model.atomic_operations import (
    ATOMIC_LEVEL,
    AtomicChange,
    AtomicResult,
    RenewResult,
)
from clusterconsensus.store.model.atomic_validation import check_atomic
from clusterconsensus.store.model.errors import UnsupportedOperationError
from clusterconsensus.store.model.operations import Change, Event, Range, RangeResult, Result

ValueT = TypeVar("ValueT")
ResultT = TypeVar("ResultT", bound=AtomicResult)

Consistency = Literal["linearizable", "local"]


class WatchStream(Protocol):
    """An iterator of revisions with their events.

    It ends on ``aclose``, at the end of its ``async with`` block, or when it is dropped.
    """

    async def __aenter__(self) -> WatchStream: ...

    async def __aexit__(self, *details: object) -> None: ...

    def __aiter__(self) -> WatchStream: ...

    async def __anext__(self) -> tuple[int, tuple[Event, ...]]: ...

    async def aclose(self) -> None: ...


class Connection(ABC):
    """The primitives that differ between a member and an external client.

    Names with a leading underscore are shared with leases and recipes, but not with programs.
    """

    chance: random.Random = random.SystemRandom()
    """The source of lease ids."""

    _is_remote = False
    """Whether starting a watch takes a request."""

    _owner: str | None = None
    """Identifies this process to operators; by default its host name and process id."""

    _wall_clock: Callable[[], float] = staticmethod(time.time)
    """Returns Unix time, for clusters that are too old to report the replicated clock."""

    def __init__(self) -> None:
        self._keeper = LeaseKeeper(
            lambda renewal, timeout: self._atomic(renewal, RenewResult, timeout), lambda: self.now()
        )
        self.leases = self._keeper.granted
        """The leases that this object keeps alive, by id."""
        self._lag = LagDetector()
        self._spawned: dict[asyncio.Task[Any], None] = {}
        self._fallback_mutexes: Mutexes = WeakValueDictionary()
        self._recipe_state: WeakValueDictionary[object, Any] = WeakValueDictionary()
        """State that recipe objects of the same name share while one of them refers to it."""

    @abstractmethod
    async def start(self) -> None:
        """Make the store ready for use."""

    @abstractmethod
    async def aclose(self) -> None:
        """Notify the holders of locks and leases, release what they hold, and close the store."""

    @abstractmethod
    async def change(self, change: Change, *, timeout: float | None = None) -> Result:
        """Apply a change, at most once.

        Raises:
            StoreError: the store rejected the change; it had no effect.
        """

    @abstractmethod
    async def retry(self, error: OutcomeUnknownError, *, timeout: float | None = None) -> Result:
        """Return the result of a change whose outcome was unknown.

        The change is applied now if it was not applied before, and never twice.

        Raises:
            SessionExpiredError: the outcome can no longer be determined.
            OutcomeUnknownError: the request timed out again.
        """

    @abstractmethod
    async def ask_all(
        self,
        questions: Sequence[Range],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[RangeResult]:
        """Read several ranges at the same revision."""

    @abstractmethod
    def watch_range(self, question: Range) -> WatchStream:
        """Watch a range from ``question.revision`` on; 0 means the next revision."""

    @abstractmethod
    def now(self) -> float:
        """Return seconds by a monotonic clock that keeps running while the host is suspended."""

    async def _feature_level(self, timeout: float | None = None) -> int:
        """Return the cluster's feature level.

        An override is needed only if ``change`` can reach members that are too old to reject an
        atomic operation with ``UnsupportedOperationError``.
        """
        return ATOMIC_LEVEL

    def _is_first_waiter(self, key: bytes, token: int) -> bool:
        """Return whether a key is known, without a request, to be the first of its wait queue."""
        return False

    def spawn(self, work: Coroutine[Any, Any, ValueT]) -> asyncio.Task[ValueT]:
        """Run work that must outlive its caller, such as the cleanup after a cancelled call."""
        task = asyncio.create_task(work, context=background_context())
        self._spawned[task] = None
        task.add_done_callback(self._spawned.pop)
        return task

    def _owner_name(self) -> str:
        return f"{socket.gethostname()}:{os.getpid()}" if self._owner is None else self._owner

    async def _atomic(
        self, change: AtomicChange, kind: type[ResultT], timeout: float | None = None
    ) -> ResultT:
        """Perform an atomic operation, with transactions if the cluster does not support it yet."""
        began = self.now()

        def remaining() -> float | None:
            return timeout and max(0.001, began + timeout - self.now())

        result: Result | None = None
        if await self._feature_level(timeout) >= ATOMIC_LEVEL:
            try:
                result = await self.change(change, timeout=remaining())
            except UnsupportedOperationError:
                result = None
        if result is None:
            check_atomic(change)
            result = await Fallback(
                lambda step: self.change(step, timeout=remaining()),
                lambda ranges: self.ask_all(ranges, timeout=remaining()),
                self.chance,
                self._fallback_mutexes,
                remaining() or None,
            ).perform(change)
        assert isinstance(result, kind)
        return result

"""Locks, semaphores and election terms for threads.

Each acquisition uses its own async lock object and task. This module tracks which thread owns it.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Hashable
from typing import Any, Self

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.caller.lease import Lease
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.store.model.keys import Text, encoded
from clusterconsensus.store.recipes.contenders import Contender
from clusterconsensus.store.recipes.lock import BaseLock
from clusterconsensus.sync.block import BaseBlock, Hold
from clusterconsensus.sync.bridge import described_by
from clusterconsensus.sync.wrapper import AnyBridge, BlockingWrapper

_exclusive: weakref.WeakValueDictionary[Hashable, Hold[Any]] = weakref.WeakValueDictionary()
"""The latest hold by store, kind, name and thread, to detect reentrant acquisition."""


class _NotAcquiredError(Exception):
    """``acquire`` timed out."""


class _Grant:
    """An acquired async lock, with copies of the values that any thread may read."""

    def __init__(self, lock: BaseLock) -> None:
        self.token = lock.token
        self.key = lock.key
        self.lease = lock.lease


@described_by(BaseLock)
class Lock(BlockingWrapper[BaseLock], BaseBlock[_Grant]):
    """A lock, semaphore or election term for threads.

    ::

        with store.lock("nightly-import") as lock:
            upload(rows, fence=lock.token)

    A thread cannot be cancelled. If the lock is lost, ``held`` becomes False, and the end of the
    ``with`` block raises ``LeaseLostError``.

    Several threads can share one object; each sees only its own acquisition. A thread that has
    never tried to acquire the object, such as a helper of the ``with`` block, sees the holder's
    ``token``, ``key`` and ``held``, provided that the object has exactly one holder.
    """

    def __init__(
        self, bridge: AnyBridge[Any], make: Callable[[], BaseLock], kind: str, name: Text
    ) -> None:
        BlockingWrapper.__init__(self, bridge, make)
        BaseBlock.__init__(self, lambda call: bridge.current().begin(call))
        self._name = f"{kind} {encoded(name).decode(errors='backslashreplace')!r}"
        self._is_exclusive = kind != "semaphore"
        self._contenders: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        self._failed: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        """The threads whose latest attempt has not succeeded."""

    @contextlib.asynccontextmanager
    async def _acquired(self, timeout: float | None) -> AsyncIterator[_Grant]:
        lock = self._make()
        if not await lock.acquire(timeout=timeout):
            raise _NotAcquiredError
        try:
            yield _Grant(lock)
        finally:
            await lock.release()

    @contextlib.asynccontextmanager
    async def _entered(self) -> AsyncIterator[_Grant]:
        async with self._make() as lock:
            yield _Grant(lock)

    def _enter(self, hold: Hold[_Grant]) -> _Grant:
        identity = id(self._bridge if self._is_exclusive else self), self._name, hold.thread
        earlier = _exclusive.get(identity)
        if earlier is not None and not earlier.is_over and not earlier.call.done.is_set:
            if not earlier.has_entered or earlier.statement is not None or _is_held(earlier):
                raise RuntimeError(
                    f"{self._name} is already held by this thread; locks are not reentrant"
                )
            earlier.abandon()  # it was lost and never released
        _exclusive[identity] = hold
        self._contenders.add(hold.thread)
        self._failed.add(hold.thread)
        grant = super()._enter(hold)
        self._failed.discard(hold.thread)
        return grant

    def acquire(self, *, timeout: float | None = None) -> bool:
        hold = Hold(lambda: self._acquired(timeout))
        try:
            self._enter(hold)
            return True
        except _NotAcquiredError:
            return False
        except BaseException:
            hold.abandon()
            raise

    def release(self) -> None:
        self._bridge.current().check_caller()
        hold = self._own_hold()
        if hold is None and threading.current_thread() not in self._failed:
            hold = next(
                (each for each in self._current_holds() if not each.thread.is_alive()), None
            )
        if hold is None:
            raise RuntimeError(f"{self._name} is not held by this thread")
        with contextlib.suppress(LeaseLostError, ParticipantClosedError):
            hold.leave(None)

    def contenders(self, *, timeout: float | None = None) -> list[bytes]:
        return self._call(lambda: self._async.contenders(timeout=timeout))

    def describe(self, *, limit: int = 100, timeout: float | None = None) -> list[Contender]:
        return self._call(lambda: self._async.describe(limit=limit, timeout=timeout))

    def _visible_hold(self) -> Hold[_Grant] | None:
        if threading.current_thread() in self._contenders:
            return self._own_hold()
        return self._foreign_hold()

    def _grant(self) -> _Grant:
        hold = self._visible_hold()
        if hold is None:
            raise LeaseLostError(f"{self._name} is not held by this thread")
        return hold.value

    @property
    def token(self) -> int:
        return self._grant().token

    @property
    def lease(self) -> Lease:
        return self._grant().lease

    @property
    def key(self) -> bytes:
        hold = self._visible_hold()
        return b"" if hold is None else hold.value.key

    @property
    def held(self) -> bool:
        hold = self._visible_hold()
        return hold is not None and _is_held(hold)

    def __enter__(self) -> Self:
        hold = Hold(self._entered)
        try:
            self._enter(hold)
            return self
        except BaseException:
            hold.abandon()
            raise

    def _leave(self, hold: Hold[_Grant], error: BaseException | None) -> bool:
        was_held = _is_held(hold)
        try:
            # After Ctrl-C, as after a cancellation, the lock waits only briefly for its release.
            hold.leave(None if isinstance(error, Exception | None) else asyncio.CancelledError())
        except (LeaseLostError, ParticipantClosedError):
            was_held = False
        if not was_held and error is None:
            raise LeaseLostError(
                f"{self._name} was lost before the 'with' block ended; another process may have "
                "acquired it"
            )
        return False


def _is_held(hold: Hold[_Grant]) -> bool:
    return not hold.is_cut_short and hold.value.lease.alive

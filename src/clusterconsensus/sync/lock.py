"""Locks, semaphores and election terms for threads.

Each acquisition uses its own async lock object and task. This module tracks which thread owns it.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractContextManager
from typing import Any, Generic, Self, TypeVar

from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.store.caller.arguments import wait_timeout
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.store.model.keys import Text, encoded
from clusterconsensus.store.recipes.contenders import Contender
from clusterconsensus.store.recipes.holders import is_interruption
from clusterconsensus.store.recipes.lock import BaseLock
from clusterconsensus.sync.block import BaseBlock, Hold
from clusterconsensus.sync.bridge import described_by
from clusterconsensus.sync.lease import Lease
from clusterconsensus.sync.wrapper import AnyBridge, BlockingWrapper

_exclusive: weakref.WeakValueDictionary[Hashable, Hold[Any]] = weakref.WeakValueDictionary()
"""The latest hold by store, kind, name and thread, to detect reentrant acquisition."""


class _NotAcquiredError(Exception):
    """``acquire`` timed out."""


class _Grant:
    """An acquired async lock, with copies of the values that any thread may read."""

    def __init__(self, lock: BaseLock, made_through: Lock) -> None:
        self.token = lock.token
        self.key = lock.key
        self.lease = lock.lease
        self.block = lock.holding()
        self.made_through = made_through
        """The lock object or view that acquired it."""
        self.was_interrupted = True
        """False once the thread has released it in good order."""


class _Threads:
    """The threads that have used one lock object, or its views."""

    def __init__(self) -> None:
        self.contenders: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        self.failed: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        """Those whose latest attempt has not succeeded."""
        self.was_interrupted = False
        """Whether a former holder's helpers may still be running."""


@described_by(BaseLock)
class Lock(BlockingWrapper[BaseLock], BaseBlock[_Grant]):
    """A lock, semaphore or election term for threads.

    ::

        with store.lock("nightly-import") as held:
            upload(rows, fence=held.token)

    A thread cannot be cancelled. If the lock is lost, ``held`` becomes False, and the end of the
    ``with`` block raises ``LeaseLostError``.

    ``with lock as held`` yields a view of that one acquisition, with all of the lock's methods.
    Pass the view to helper threads: it never shows another holder's token.

    Several threads can share one lock object; each sees only its own acquisition.
    """

    def __init__(
        self, bridge: AnyBridge[Any], make: Callable[[], BaseLock], kind: str, name: Text
    ) -> None:
        BlockingWrapper.__init__(self, bridge, make)
        BaseBlock.__init__(self, lambda call: bridge.current().begin(call))
        self._name = f"{kind} {encoded(name).decode(errors='backslashreplace')!r}"
        self._is_exclusive = kind != "semaphore"
        self._threads = _Threads()
        self._viewed: Hold[_Grant] | None = None
        """The acquisition that this object is a view of. A view shares all other attributes."""
        self._statement: weakref.ref[Any] | None = None
        """In a view, alive as long as its ``with`` statement runs."""

    @contextlib.asynccontextmanager
    async def _acquired(self, timeout: float | None) -> AsyncIterator[_Grant]:
        lock = self._make()
        if not await lock.acquire(timeout=timeout):
            raise _NotAcquiredError
        grant = _Grant(lock, self)
        try:
            yield grant
        finally:
            await lock.end(grant.block.hold)

    @contextlib.asynccontextmanager
    async def _entered(self) -> AsyncIterator[_Grant]:
        async with self._make() as lock:
            yield _Grant(lock, self)

    def _enter(self, hold: Hold[_Grant]) -> _Grant:
        identity = (
            id(self._bridge if self._is_exclusive else self._threads),
            self._name,
            hold.thread,
        )
        earlier = _exclusive.get(identity)
        if earlier is not None and not earlier.is_over and not earlier.call.done.is_set:
            if not earlier.has_entered or earlier.statement is not None or _is_held(earlier):
                raise RuntimeError(
                    f"{self._name} is already held by this thread; locks are not reentrant"
                )
            earlier.abandon()  # it was lost and never released
        _exclusive[identity] = hold
        self._threads.contenders.add(hold.thread)
        self._threads.failed.add(hold.thread)
        grant = super()._enter(hold)
        self._threads.failed.discard(hold.thread)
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

    def release(self, *, timeout: float | None = None) -> None:
        self._bridge.current().check_caller()
        seconds, hold = wait_timeout(timeout), self._releasable()
        hold.value.was_interrupted = not _is_held(hold) or is_interruption(sys.exception())
        with contextlib.suppress(LeaseLostError, ParticipantClosedError):
            hold.leave(None, seconds)

    def _releasable(self) -> Hold[_Grant]:
        """Return this thread's acquisition, or else one whose thread has ended."""
        thread = threading.current_thread()
        holds = [each for each in self._current_holds() if self._describes(each)]
        found = [each for each in reversed(holds) if each.thread is thread]
        if not found and thread not in self._threads.failed:
            found = [each for each in holds if not each.thread.is_alive()]
        if not found:
            raise RuntimeError(f"{self._name} is not held by this thread")
        return found[0]

    def holding(self) -> AbstractContextManager[Self]:
        """Return a block for a lock that is acquired already.

        Like the lock's own ``with``, it releases at its end, and raises if the lock was lost.
        """
        self._bridge.current().check_caller()
        acquired = self._releasable()
        return _Holding(self._view(acquired), acquired)

    def contenders(self, *, timeout: float | None = None) -> list[bytes]:
        return self._call(lambda: self._async.contenders(timeout=timeout))

    def describe(self, *, limit: int = 100, timeout: float | None = None) -> list[Contender]:
        return self._call(lambda: self._async.describe(limit=limit, timeout=timeout))

    def _view(self, hold: Hold[_Grant]) -> Self:
        view = copy.copy(self)
        view._viewed = hold
        view._statement = hold.statement and weakref.ref(hold.statement())
        return view

    def _describes(self, hold: Hold[_Grant]) -> bool:
        """Return whether this object is the lock, or a view that an acquisition belongs to."""
        viewed = self._viewed
        if viewed is None or viewed is hold or hold.value.made_through is self:
            return True
        # The body of the view's block may have released the lock and acquired it again.
        is_in_block = self._statement is not None and self._statement() is not None
        return is_in_block and viewed.is_over and hold.thread is viewed.thread

    def _forget(self, hold: Hold[_Grant]) -> None:
        if hold.value.was_interrupted and not hold.call.is_inherited:
            self._threads.was_interrupted = True
        super()._forget(hold)

    def _visible_hold(self) -> Hold[_Grant] | None:
        thread, viewed = threading.current_thread(), self._viewed
        if thread in self._threads.contenders:
            hold = self._own_hold()
        else:
            hold = self._foreign_hold()
            hold = None if self._threads.was_interrupted else hold
        if viewed is None or (hold is not None and self._describes(hold)):
            return hold
        return None if viewed.is_over else viewed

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
        lease = self._grant().lease
        return Lease(self._bridge, lambda: lease)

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
            return self._view(hold)
        except BaseException:
            hold.abandon()
            raise

    def _leave(self, hold: Hold[_Grant], error: BaseException | None) -> bool:
        was_held = _is_held(hold)
        hold.value.was_interrupted = not was_held or is_interruption(error)
        try:
            # After Ctrl-C, as after a cancellation, the lock waits only briefly for its release.
            hold.leave(None if isinstance(error, Exception | None) else asyncio.CancelledError())
        except (LeaseLostError, ParticipantClosedError):
            was_held, self._threads.was_interrupted = False, True
        if not was_held and error is None:
            raise LeaseLostError(
                f"{self._name} was lost before the 'with' block ended; another process may have "
                "acquired it"
            )
        return False


LockT = TypeVar("LockT", bound=Lock)


class _Holding(BaseBlock[_Grant], Generic[LockT]):
    """The block of ``Lock.holding``. However it ends, it ends the acquisition."""

    def __init__(self, view: LockT, acquired: Hold[_Grant]) -> None:
        super().__init__(view._begin)
        self._view = view
        self._acquired = acquired
        self._was_entered = False

    @contextlib.asynccontextmanager
    async def _guarded(self) -> AsyncIterator[_Grant]:
        try:
            async with self._acquired.value.block:
                yield self._acquired.value
        finally:
            self._acquired.abandon()

    def __enter__(self) -> LockT:
        if self._was_entered:
            raise RuntimeError("the result of holding() can be entered only once")
        self._was_entered, hold = True, Hold(self._guarded)
        try:
            self._enter(hold)
            return self._view
        except BaseException:
            hold.abandon()
            self._acquired.abandon()
            raise

    def _leave(self, hold: Hold[_Grant], error: BaseException | None) -> bool:
        if self._acquired.is_over and not hold.value.lease.was_lost:  # the body has released it
            return hold.leave(None)
        return self._view._leave(hold, error)


def _is_held(hold: Hold[_Grant]) -> bool:
    return not hold.is_cut_short and hold.value.lease.alive

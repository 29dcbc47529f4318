"""Determines which hold a caller means when several tasks share one lock object.

A hold is *owned* by the task that called ``acquire`` and by the task that ran it; they differ under
``wait_for``, ``shield`` and ``gather``. Only an owner may release it. Subtasks and threads inherit
a view of it through their context.

A hold whose owners have all ended, as after a helper function in a task of its own, passes to its
*heirs*: the tasks that were awaiting them. Other tasks may adopt it too, unless they could be
acting for a caller whose ``acquire`` failed or whose hold was interrupted.

Released programs depend on these rules, so they stay, but they are not to be extended. The view
that ``async with`` yields needs none of them.
"""

import asyncio
import sys
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.job_task import JobTask
from clusterconsensus.store.recipes.awaiting import awaiting

MAX_INHERITED = 64
"""A context remembers this many of its latest holds."""

_inherited: ContextVar[tuple[Hold, ...]] = ContextVar("clusterconsensus.holds", default=())


def current_task() -> asyncio.Task[Any] | None:
    """Return the running task, which for a job is its loop's; None in a thread without one."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return None
    return task.owner if isinstance(task, JobTask) else task


def is_interruption(error: BaseException | None) -> bool:
    """Return whether an exception ends a wait for work, but not the work itself."""
    return isinstance(error, TimeoutError) or not isinstance(error, Exception | None)


class Hold:
    """One call of ``acquire``. It has a lease, a key and a token once it has succeeded."""

    lease: Acquisition
    key: bytes
    token: int

    def __init__(self, holders: Holders) -> None:
        """Begin the record of one ``acquire`` call, which decides who may use and release it."""
        self.holders = holders
        """All holds of the same lock object."""
        self.owners: list[asyncio.Task[Any]] = []
        """The task that called ``acquire``, and the task that ran it."""
        self.heirs: list[asyncio.Task[Any]] = []
        """The tasks that were awaiting the first owner when ``acquire`` succeeded. They get the
        hold when its owners have ended."""
        self.has_failed = False
        """Whether ``acquire`` has timed out, failed or was cancelled."""
        self.is_over = False
        """Whether it has failed or was released."""
        self.was_interrupted = False
        """Whether it was lost, cancelled or timed out, so that its work may still be running."""
        self.made_through: list[object] = []
        """The identities of the objects through which ``acquire`` was called: the lock, or a copy
        that ``async with`` has yielded. Such a copy then reports this hold as its own."""
        self.outer_error = sys.exception()
        """The exception that was being handled at ``acquire``, and so is no interruption."""
        self.failure_count_at_start = holders.failures
        """How many ``acquire`` calls of the lock object had failed when this one began. If that
        number has grown since, a task whose call failed could mistake this hold for its own."""

    def add_owner(self) -> None:
        """Make the running task an owner, and let its later subtasks see the hold."""
        task = current_task()
        if task is not None and task not in self.owners:
            self.owners.append(task)
            others = [hold for hold in _inherited.get() if not hold.is_over and hold is not self]
            _inherited.set((*others[1 - MAX_INHERITED :], self))

    @property
    def is_orphaned(self) -> bool:
        """Whether all of its owners have ended."""
        return all(task.done() for task in self.owners)


class Holders:
    """The holds of one lock object. Other threads may call ``visible``."""

    def __init__(self) -> None:
        """Begin to track which task holds the lock. A *hold* is one call of ``acquire``."""
        self.failures = 0
        """The number of ``acquire`` calls that have failed."""
        self._was_interrupted = False
        """Whether any hold was lost, cancelled or timed out."""
        self._holds: dict[Hold, None] = {}
        """The current holds, oldest first."""
        self._owned: dict[asyncio.Task[Any] | None, list[Hold]] = {}
        """The current holds of each owner."""
        self._past_owners: WeakSet[asyncio.Task[Any]] = WeakSet()
        """Tasks that have finished an ``acquire`` of their own. They inherit no hold."""
        self._failed_tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        """Tasks whose ``acquire`` failed, and the tasks that were awaiting them."""
        self._possibly_failed_tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        """Tasks that existed when an ``acquire`` failed. Any of them may have started it."""

    def add(self, hold: Hold) -> None:
        """Record a successful ``acquire``."""
        hold.heirs = awaiting(hold.owners[0])
        self._holds[hold] = None
        for task in hold.owners:
            self._owned.setdefault(task, []).append(hold)

    def fail(self, hold: Hold) -> None:
        """Record an ``acquire`` that timed out, failed or was cancelled.

        If a helper task acquires the lock and ends, another task may adopt its hold, and release
        it. A caller whose ``acquire`` has failed must not get another caller's hold in that way. So
        this notes the tasks that were waiting for the failed call, and those that may have been.
        """
        self.failures += 1
        hold.has_failed = True
        for task in hold.owners:
            self._failed_tasks.update([task, *awaiting(task)])
            # An earlier failure has noted this task, and with it the older task that started it.
            if task in self._possibly_failed_tasks:
                continue
            # Any existing task may have started this call. That matters only if a current hold can
            # be adopted. One that is inside its ``async with`` block cannot be.
            is_every_hold_in_block = all(other.lease.running_blocks() for other in self._holds)
            if not is_every_hold_in_block:
                self._possibly_failed_tasks.update(asyncio.all_tasks(task.get_loop()))
        self._past_owners.update(hold.owners)  # they no longer see the hold of a parent task
        hold.is_over = True
        hold.owners = []
        hold.outer_error = None

    def remove(self, hold: Hold, error: BaseException | None = None) -> None:
        """Record a release. ``error`` is the exception that caused it."""
        # After a loss, a cancellation or a timeout, the holder's work may still be running. An
        # exception that was already being handled at ``acquire`` has not interrupted it.
        if hold.lease.was_lost or (is_interruption(error) and error is not hold.outer_error):
            hold.was_interrupted = True
            self._was_interrupted = True
        del self._holds[hold]
        self._past_owners.update(hold.owners)  # they no longer see the hold of a parent task
        for task in hold.owners:
            self._owned[task].remove(hold)
            if not self._owned[task]:
                del self._owned[task]
        hold.is_over = True
        hold.owners = []
        hold.heirs = []
        hold.outer_error = None

    def owned(self, task: asyncio.Task[Any] | None) -> list[Hold]:
        """Return the holds that a task owns, oldest first."""
        return self._owned.get(task, []) if task else []

    def known(self, task: asyncio.Task[Any] | None) -> list[Hold]:
        """Return the holds that were certainly made by or for ``task``.

        The most relevant comes last. The result has, in this order:

        1. The holds in the context variables. Failed ones are included, so that a task whose
           ``acquire`` has failed finds that call, and does not fall back on another task's hold.
        2. The *orphans*: holds whose tasks have ended, and whose ``acquire`` ``task`` awaited.
        3. The holds that ``task`` has acquired itself.
        """
        inherited = [
            hold
            for hold in _inherited.get()
            if hold in self._holds or (hold.holders is self and hold.has_failed)
        ]
        # Iterate over a copy, because the caller may be another thread.
        orphans = [hold for hold in self._holds.copy() if task in hold.heirs and hold.is_orphaned]
        return [*inherited, *orphans, *self.owned(task)]

    def visible(self, task: asyncio.Task[Any] | None) -> Hold | None:
        """Return the hold that ``held`` and ``token`` describe to a task, or to a thread (None).

        The result is the task's own latest hold, or else one that its context has inherited from a
        parent task, or else an *orphan*: a hold whose tasks have all ended, such as a helper task
        that acquired the lock for the caller.
        """
        if owned := self.owned(task):
            return owned[-1]
        inherited = [hold for hold in _inherited.get() if hold.holders is self]
        if task not in self._past_owners:  # a task that has acquired by itself inherits none
            for hold in reversed(inherited):
                if hold in self._holds:
                    return hold
        holds = list(self._holds)
        if task is None and not inherited:
            # A thread without a context sees a hold only if that is unambiguous: there is just one,
            # and the thread cannot be working for an earlier, interrupted holder.
            is_unambiguous = len(holds) == 1 and not self._was_interrupted
            return holds[0] if is_unambiguous else None
        orphans = [hold for hold in holds if hold.is_orphaned]
        if not orphans:
            return None
        # A caller that works for a failed or interrupted ``acquire`` must not see another's hold.
        follows_failure = bool(inherited) and (
            inherited[-1].has_failed or inherited[-1].was_interrupted
        )
        return self._adoptable(task, orphans, follows_failure)

    def _adoptable(
        self, task: asyncio.Task[Any] | None, orphans: list[Hold], follows_failure: bool
    ) -> Hold | None:
        """Return the hold that an ended helper task may have acquired for ``task``, if any.

        A task whose own ``acquire`` has failed must not get another task's hold instead.

        Arguments:
            task: The running task; None for a thread.
            orphans: The holds whose acquiring tasks have ended.
            follows_failure: Whether the latest hold in the context variables has failed or was
                interrupted. Only an heir then gets a hold.
        """
        # The task works for the tasks that await it, so look for the nearest heir among them all.
        callers = [task, *awaiting(task)] if task else []
        for caller in callers:
            for hold in orphans:
                if caller in hold.heirs:
                    return hold
            if caller in self._failed_tasks:  # its own ``acquire`` has failed
                return None
            # This caller may have started a failed ``acquire``: keep only holds begun after that.
            if caller in self._possibly_failed_tasks:
                orphans = [hold for hold in orphans if hold.failure_count_at_start == self.failures]

        # There is no heir among them, so the remaining holds may be meant for other tasks.
        if follows_failure:
            return None
        for hold in orphans:
            # Adopt a hold if no heir is left to use it. Also adopt one if no ``acquire`` has failed
            # since it began, because the task then cannot be taking it in place of a failed one.
            has_no_living_heir = task is not None and all(heir.done() for heir in hold.heirs)
            began_after_last_failure = hold.failure_count_at_start == self.failures
            if has_no_living_heir or began_after_last_failure:
                return hold
        return None

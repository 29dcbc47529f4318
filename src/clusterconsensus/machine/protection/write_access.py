"""Keeps the threads that may change a machine apart from a check that may restore it.

Writers and checks join one queue, in the order of their arrival. A check runs only at the head of
the queue, and a writer waits only for the checks ahead of it. A check runs code of the application,
which may block, even on the writer. So every wait is limited: a check that cannot start is skipped,
and one that takes too long is cancelled and restores nothing. An *exclusive* check keeps writers
waiting much longer, because its function is likely to change the machine.

The queue needs no lock, because each operation on a list is atomic. That keeps writers fast, and
leaves nothing that a fork, a signal handler or a greenlet could find locked.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from threading import get_ident

from clusterconsensus.machine.protection.time_budget import TimeBudget

CHECK_WAIT_SECONDS = 0.02
"""How long a check waits for writers and other checks."""
WRITER_WAIT_SECONDS = 0.05
"""How long a writer waits for checks before it cancels them."""
RESTORE_WAIT_SECONDS = 5.0
"""How long a writer waits for a restoration or an exclusive check."""
POLL_SECONDS = 0.0001


class Check:
    """A call that is being checked, and its right to undo changes."""

    def __init__(self) -> None:
        self.thread = get_ident()
        self.is_cancelled = False
        """Whether a writer has stopped waiting for this check, which then must not restore."""
        self.is_exclusive = False
        """Whether writers wait for the end of this check, even after they have cancelled it."""
        self._is_restoring = False
        self._undo: list[Callable[[], None]] = []

    def restore(self, undo: Iterable[Callable[[], None]]) -> bool:
        """Run the steps that undo a checked call's changes, and return whether they were run.

        A *check* watches a call that must not change the machine. If the check was cancelled,
        nothing is undone, because another thread may have changed the machine legitimately.
        """
        self._undo += undo  # if the loop below stalls, ``cancel`` ends it by clearing this list
        # Set this flag before reading ``is_cancelled``. A concurrent ``cancel`` then either is
        # noticed below, or sees the flag and waits until the steps have run.
        self._is_restoring = True
        try:
            if self.is_cancelled and not self.is_exclusive:
                return False
            for step in self._undo:
                step()
            return True
        finally:
            self._is_restoring = False

    def cancel(self) -> None:
        """Prevent a restoration, or wait for the end of one that has begun."""
        self.is_cancelled = True
        if not _wait_until(
            lambda: not (self._is_restoring or self.is_exclusive), RESTORE_WAIT_SECONDS
        ):
            self.is_exclusive = False
            self._undo.clear()


class WriteAccess:
    """A reusable and reentrant context in which the current thread may change a machine."""

    def __init__(self) -> None:
        self.queue: list[int | Check] = []
        """The checks, and the thread id of each writer."""
        self.budget = TimeBudget()
        """The time that checks may take, including the delays that they cause."""

    def __enter__(self) -> None:
        """Let this thread change the machine, after a brief wait for running checks.

        A check undoes the changes that it detects, so it must not overlap with a writer. The queue
        holds the checks and the ids of the writing threads, in the order of arrival.
        """
        queue = self.queue
        thread = get_ident()
        # A thread that is already writing need not wait. Its extra id goes to the front, because
        # ``__exit__`` removes the first occurrence. The original id thus stays ahead of the checks
        # that have arrived since.
        if thread in queue:
            queue.insert(0, thread)
            return
        queue.append(thread)
        if len(queue) > 1:  # a check may be ahead
            try:
                self._wait_for_checks(thread)
            except BaseException:
                queue.remove(thread)
                raise

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.queue.remove(get_ident())

    def own_check(self) -> Check | None:
        """Return the check within which the current thread runs, if any."""
        thread = get_ident()
        checks = (each for each in self.queue.copy() if isinstance(each, Check))
        return next((each for each in checks if each.thread == thread), None)

    @contextmanager
    def exclusive_check(self) -> Iterator[Check | None]:
        """Provide an exclusive check, or None if it cannot start soon."""
        enclosing = self.own_check()
        check = enclosing or Check()
        was_exclusive = check.is_exclusive
        try:
            if enclosing is None:
                self.queue.append(check)
            # Set the flag first: a concurrent ``cancel`` then either is noticed, or waits.
            check.is_exclusive = _wait_until(lambda: self.queue[0] is check, CHECK_WAIT_SECONDS)
            has_started = was_exclusive or (check.is_exclusive and not check.is_cancelled)
            yield check if has_started else None
        finally:
            check.is_exclusive = was_exclusive
            if enclosing is None:
                self.queue.remove(check)

    def wait_for_head(self, check: Check) -> bool:
        """Wait briefly until a check is first in the queue, and return whether it may now run.

        A check detects and undoes changes of the machine, so it must wait for the threads that are
        changing it legitimately, and for other checks. All of them queue in the order of arrival.
        """
        if self.queue[0] is check:
            return True
        if not self.budget.is_available():
            return False  # waiting counts against the time budget for checks
        began = time.monotonic()
        is_first = _wait_until(lambda: self.queue[0] is check, CHECK_WAIT_SECONDS)
        self.budget.spend(time.monotonic() - began)
        return is_first

    def _wait_for_checks(self, thread: int) -> None:
        """Wait briefly for the checks that are ahead of a writer in the queue, then cancel them.

        A check watches a call that must not change the machine, and undoes any change. Once it is
        cancelled, it undoes nothing, so the changes of the writer ``thread`` are safe.
        """
        queue = self.queue.copy()
        began = time.monotonic()
        checks = [each for each in queue[: queue.index(thread)] if isinstance(each, Check)]
        # A cancelled check is already harmless. A check on the writer's own thread cannot finish
        # while that thread waits.
        running = [each for each in checks if not each.is_cancelled and each.thread != thread]
        if running:
            _wait_until(
                lambda: not any(each in self.queue for each in running), WRITER_WAIT_SECONDS
            )
            self.budget.spend(time.monotonic() - began)
        for check in checks:
            check.cancel()


def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Poll a condition for up to ``seconds``, and return whether it became true."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECONDS)
    return True

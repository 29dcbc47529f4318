"""Passes the items of one outbox to its handler on the master, and submits their results.

An outbox has no data beside its dict: any master finds the pending items in the state. This module
is only responsible for liveness, because the logged call checks that its item is still pending.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, Protocol

from clusterconsensus.calls import outcomes, refusals
from clusterconsensus.consensus.types import ZERO, Ballot
from clusterconsensus.errors import ApplyError, ConsensusError, InvalidChangeError, OverloadedError
from clusterconsensus.machine import Machine, call
from clusterconsensus.machine.base import attributes_of
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.machine.methods.outboxes import Outbox, is_same_item
from clusterconsensus.runtime.change_encoder import ChangeEncoder
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.duties.outbox_handler import MAX_ITEMS, OutboxHandler, perform
from clusterconsensus.runtime.duties.outbox_items import OutboxItems
from clusterconsensus.runtime.duties.outbox_scans import REST_FACTOR, TICK_SECONDS, ScanSchedule
from clusterconsensus.runtime.duties.time_slices import TimeSlices
from clusterconsensus.runtime.status import OutboxStatistics
from clusterconsensus.util.failed_frames import release_frames
from clusterconsensus.util.integrations import CacheBackends, reporting_scope
from clusterconsensus.util.printable import LONGEST_ERROR, printable

FIRST_PAUSE_SECONDS = 0.2
MAX_PAUSE_SECONDS = 60.0
COMPARE_SECONDS = 1.0
"""How often the master looks whether a call has changed an item during its pause."""
RECORD_SECONDS = 3600.0
"""The timeout for submitting a result. It outlasts an outage, so that the outcome is known."""
GRACE_SECONDS = 3.0
"""How long a closing member waits for running attempts. ``serve`` allows 9 s for its whole stop."""
CLEANUP_SECONDS = 0.5
"""How long it then waits for the functions that it has cancelled."""
WARNING_SECONDS = 60.0
"""The shortest interval between two similar warnings, and the age at which an item is stuck."""
MAX_KEY_CHARACTERS = 80
REMOVED = (
    "a call removed it during its attempt. To cancel an item, set a flag outside it, and let the "
    "outbox's method compensate"
)
CHANGED_IN_PLACE = (
    "it was changed in place during its attempt, probably through a record that it shares with the "
    "state or with other items. Give each item its own copy"
)


class Member(Protocol):
    """The participant, as its outboxes use it."""

    @property
    def is_master(self) -> bool:
        """Whether this member is master."""

    def read[AnswerT](self, query: Callable[[Any], AnswerT]) -> Awaitable[AnswerT]:
        """Run a query linearizably."""


@dataclass
class _Performed:
    item: object
    result: object
    original: object
    """The item's object in the state, which shows whether a changed item was replaced. On cells,
    it changes only with the records that it shares."""


@dataclass(eq=False)
class _Progress:
    """This member's work on one key."""

    key: object
    since: float | None = None
    """When the first attempt began, or when the master found that it can make none."""
    problem: str = ""
    """Why the item is still pending. It is part of the status, so it quotes no exception."""
    activity: str = ""
    """The step that the running attempt waits for."""
    activity_since: float = 0.0
    pause_seconds: float = 0.0
    due_at: float = -math.inf
    """When the next attempt may begin. Minus infinity before the first attempt, and infinity
    while one is queued or running."""
    checksum: int | None = None
    """That of the item which has caused the pause."""
    compare_at: float = math.inf
    """When to look whether the item has changed since."""
    unrecorded: _Performed | None = None
    """The result is kept until it is recorded, so that a failure there repeats no action."""
    has_method_run: bool = False
    """Whether the body of the outbox's method has run since the last result was submitted."""
    has_any_result: bool = False
    """Whether that body has run since the action began, perhaps for a former master's result."""
    ballot: Ballot = ZERO
    """That in which the action began."""
    is_added_again: bool = False
    """Whether the outbox's method has answered the last result by adding the key again."""
    is_undone: bool = False
    """Whether the method of an atomic class has raised for the item, which is still pending."""
    has_logged_error: bool = False
    """Whether the item's exception has been logged as that of a stuck item."""

    @property
    def name(self) -> str:
        return printable(repr(self.key), MAX_KEY_CHARACTERS)

    @property
    def next_pause_seconds(self) -> float:
        return min(max(2 * self.pause_seconds, FIRST_PAUSE_SECONDS), MAX_PAUSE_SECONDS)

    def forget_problem(self) -> None:
        """Treat the next item that has this key as new work."""
        self.since = None
        self.problem = ""
        self.is_undone = False
        self.has_logged_error = False

    def begin(self, activity: str, now: float) -> None:
        self.activity = activity
        self.activity_since = now

    def problem_at(self, now: float) -> str:
        """Return the problem to report. A retry hides the last failure only once it is overdue."""
        is_overdue = now - self.activity_since >= WARNING_SECONDS
        if self.activity and (is_overdue or not self.pause_seconds):
            return self.activity
        return self.problem


class _AttemptError(Exception):
    """An attempt has failed.

    Arguments:
        problem: The text for the status.
        report: The text for the log. It also selects the warnings that count as similar.
    """

    def __init__(self, problem: str, report: str) -> None:
        self.problem = problem
        self.report = report


class Dispatcher:
    """The work of one member on one outbox. It starts at once.

    Without a handler, it only reports the backlog.
    """

    def __init__(
        self,
        member: Member,
        driver: Driver,
        encoder: ChangeEncoder,
        machine: Machine,
        outbox: Outbox,
        handler: OutboxHandler | None,
    ) -> None:
        self._member = member
        self._driver = driver
        self._encoder = encoder
        self._machine = machine
        self._outbox = outbox
        self._handler = handler
        self._items = OutboxItems(driver, machine, outbox)
        self._caches = CacheBackends()
        self._taken: dict[object, _Progress] = {}
        """By key, up to ``MAX_ITEMS`` of the items."""
        self._known_items = 0
        """How many of those keys had an item at the last scan."""
        self._resting: dict[object, float] = {}
        """For each key that had an attempt in the last tick, the time at which it may have another.
        It outlasts the item, so that calls which keep adding one key share an attempt."""
        self._queue: deque[_Progress] = deque()
        """The items that are due, and wait for a free slot."""
        self._running: dict[_Progress, asyncio.Task[None]] = {}
        self._slices = TimeSlices(driver.clock)
        """Each step of an attempt copies or encodes its item, and one read wakes many attempts."""
        self._has_work = asyncio.Event()
        self._scans = ScanSchedule(driver.clock, self._has_work.set)
        self._may_compare_at = -math.inf
        self._is_closing = False
        self._has_grace_ended = False
        self._performed = 0
        self._failures = 0
        self._consecutive_failures = 0
        self._warned_at: dict[str, float] = {}
        self._items.listen(self._on_result)
        driver.reads.progress_listeners.append(self._on_progress)
        self._task_name = f"outbox {outbox.attribute}"
        self._task = asyncio.create_task(self._run(), name=self._task_name, context=Context())

    @property
    def is_busy(self) -> bool:
        """Whether an attempt is running, and its grace period has not ended."""
        return bool(self._running) and not self._has_grace_ended

    async def aclose(self) -> None:
        """Begin no further attempts, and let the running ones end and be recorded, for a moment."""
        self._is_closing = True
        self._driver.reads.progress_listeners.remove(self._on_progress)
        self._scans.close()
        self._task.cancel()
        await asyncio.wait([self._task])
        if self._driver.error is None:
            await self._wait_for_attempts(GRACE_SECONDS)
        self._has_grace_ended = True
        for task in self._running.values():
            task.cancel()  # a result that has been submitted stays in flight
        await self._wait_for_attempts(CLEANUP_SECONDS)
        self._items.close()

    async def _wait_for_attempts(self, seconds: float) -> None:
        if self._running:
            await asyncio.wait(self._running.values(), timeout=seconds)

    def statistics(self) -> OutboxStatistics:
        """Return this outbox's entry in ``Status.outboxes``."""
        oldest, seconds = self._oldest()
        return OutboxStatistics(
            pending=self._items.count(),
            has_handler=self._handler is not None,
            method=self._outbox.method,
            is_atomic=self._is_atomic(),
            undone=sum(each.is_undone for each in self._taken.values() if self._member.is_master),
            performed=self._performed,
            failures=self._failures,
            consecutive_failures=self._consecutive_failures,
            oldest_seconds=seconds,
            oldest=oldest.name if oldest else "",
            problem=oldest.problem_at(self._driver.clock()) if oldest else "",
        )

    def _is_atomic(self) -> bool:
        declaration = attributes_of(type(self._machine)).atomic
        return declaration.is_in_force(self._driver.parts.applier.version)

    def _oldest(self) -> tuple[_Progress | None, float]:
        """Return the item that this master has tried for longest, and for how many seconds."""
        taken = list(self._taken.values()) if self._member.is_master else []
        began = {each: each.since for each in taken if each.since is not None}
        if not began:
            return None, 0.0
        oldest = min(began, key=began.__getitem__)
        return oldest, self._driver.clock() - began[oldest]

    # -- scheduling

    def _on_progress(self) -> None:
        """Request a scan if a call has added an item. A tick finds any other change."""
        if self._has_more_items_than(self._known_items):
            self._scans.request()

    def _has_more_items_than(self, count: int) -> bool:
        """Return whether a master may have them. A follower spares itself the decoding."""
        leads = self._driver.replica.local.leads  # so the first entry of its ballot counts too
        return leads and (self._items.is_busy or self._items.count() > count)

    async def _run(self) -> None:
        applier = self._driver.parts.applier
        while True:
            await self._items.wait()
            self._has_work.clear()
            if self._scans.is_due and not self._items.is_busy:
                began = self._driver.clock()
                self._try_scan()
                has_work = bool(applier.installing or self._taken or self._has_more_items_than(0))
                self._scans.on_scanned(began, is_master=self._member.is_master, has_work=has_work)
            self._begin_attempts()
            await self._has_work.wait()

    def _try_scan(self) -> None:
        try:
            self._scan()
        except UnreadableError as error:
            self._log_warning("cannot read its items until the deploy is finished: %s", error)

    def _scan(self) -> None:
        """Forget the items that are gone, take new ones, and queue those that are due."""
        if self._driver.parts.applier.installing:
            return
        is_master = self._member.is_master
        present = self._items.present(self._taken) if self._taken else set()
        for key, progress in list(self._taken.items()):
            is_needed = key in present and (is_master or progress.unrecorded is not None)
            if not is_needed and progress not in self._running:
                del self._taken[key]
                if progress.unrecorded is not None:
                    self._warn_if_dropped(progress)
        self._queue = deque(each for each in self._queue if self._taken.get(each.key) is each)
        if not is_master:
            self._known_items = 0
            return
        new_keys = self._items.other_keys(self._taken, MAX_ITEMS - len(self._taken))
        self._taken.update((key, _Progress(key)) for key in new_keys)
        self._known_items = len(present) + len(new_keys)
        now = self._driver.clock()
        self._resting = {key: ends_at for key, ends_at in self._resting.items() if ends_at > now}
        self._end_pause_of_changed_item(now)
        obstacle = self._obstacle()
        for progress in self._taken.values():
            if obstacle:
                progress.problem = obstacle
                progress.since = now if progress.since is None else progress.since
            elif progress.due_at <= now and progress.key not in self._resting:
                if progress.due_at == -math.inf:  # it may have waited for a version
                    progress.since = None
                progress.due_at = math.inf
                progress.compare_at = math.inf
                # The first retry overtakes a backlog, or one failure would look like a stuck item.
                # Later ones do not, so that failing items cannot keep all slots.
                if progress.pause_seconds == FIRST_PAUSE_SECONDS:
                    self._queue.appendleft(progress)
                else:
                    self._queue.append(progress)
            if progress.since is not None and now - progress.since >= WARNING_SECONDS:
                self._warn("is stuck at %s: %s", progress, progress.problem_at(now))

    def _end_pause_of_changed_item(self, now: float) -> None:
        """Compare one paused item, because a call may have corrected it."""
        waiting = (each for each in self._taken.values() if each.compare_at <= now)
        progress = min(waiting, key=lambda each: each.compare_at, default=None)
        if progress is None or now < self._may_compare_at:
            return
        progress.compare_at = now + COMPARE_SECONDS
        if self._checksum(progress.key) != progress.checksum:
            progress.due_at = now
        self._may_compare_at = now + REST_FACTOR * (self._driver.clock() - now)

    def _checksum(self, key: object) -> int | None:
        if self._driver.parts.applier.installing:
            return None
        return self._items.checksum(key)

    def _obstacle(self) -> str:
        """Return why this master cannot perform any item, or "" if it can."""
        if self._handler is None:
            return "the master has no handler"
        if max(1, self._driver.parts.applier.version) < self._outbox.since_version:
            return f"version {self._outbox.since_version} of the class is not in force yet"
        return ""

    def _begin_attempts(self) -> None:
        handler = self._handler
        if handler is None or not self._member.is_master:
            return
        while self._queue and len(self._running) < handler.concurrency:
            progress = self._queue.popleft()
            now = self._driver.clock()
            if progress.since is None:
                progress.since = now
            self._resting[progress.key] = now + TICK_SECONDS
            attempt = self._run_attempt(handler, progress)
            task = asyncio.create_task(attempt, name=self._task_name, context=Context())
            self._running[progress] = task

    async def _run_attempt(self, handler: OutboxHandler, progress: _Progress) -> None:
        """Make one attempt, then free its slot and set the time of the next one."""
        must_pause = True
        try:
            if progress not in self._running:  # an eager task starts before it is assigned
                await asyncio.sleep(0)
            # Sentry's scope includes the logging, so that a failure has the function's tags.
            with reporting_scope():
                must_pause = await self._try_attempt(handler, progress)
        finally:
            del self._running[progress]
            progress.activity = ""
            progress.pause_seconds = progress.next_pause_seconds if must_pause else 0.0
            progress.due_at = self._driver.clock() + progress.pause_seconds
            progress.compare_at = self._driver.clock() + COMPARE_SECONDS
            self._has_work.set()
        self._scans.request()  # the result may have replaced the item by another

    # -- one attempt

    async def _try_attempt(self, handler: OutboxHandler, progress: _Progress) -> bool:
        """Run ``_attempt``, and report its exception as a failure."""
        try:
            return await self._attempt(handler, progress)
        except _AttemptError as error:
            self._on_failure(progress, error, error.__cause__)
            release_frames(error)  # they may hold the function's sockets
        except Exception as error:
            problem = f"the member failed to read it or to record its result: {_kind(error)}"
            progress.problem = problem
            if not isinstance(error, ConsensusError):  # the member itself reports an outage
                self._on_failure(progress, _AttemptError(problem, "will retry %s: %s"), error)
        return True

    async def _attempt(self, handler: OutboxHandler, progress: _Progress) -> bool:
        """Perform an item and record its result. Return whether another attempt must pause."""
        key = progress.key
        await self._wait_for_step()
        progress.checksum = self._checksum(key)
        # The read is linearizable, so a master without a majority begins nothing.
        await self._member.read(lambda _: None)
        await self._wait_for_step()
        if self._is_closing or not self._member.is_master or key not in self._items:
            return False
        if progress.unrecorded is None or not self._is_pending(key, progress.unrecorded.item):
            progress.unrecorded = None
            progress.has_any_result = False
            progress.ballot = self._driver.replica.local.promised
            logged_item = self._logged_form(key)
            progress.begin("its attempt has not ended", self._driver.clock())
            original = self._items[key]
            result = await _perform(handler, key, deepcopy(original), self._caches)
            progress.unrecorded = _Performed(logged_item, result, original)
            await self._wait_for_step()
        performed = progress.unrecorded
        progress.has_method_run = False
        progress.is_added_again = False
        if self._is_pending(key, performed.item):
            data = self._encode(key, performed)
            progress.begin("its result is being recorded", self._driver.clock())
            await self._record(progress, performed.item, data)
        progress.unrecorded = None
        self._warn_if_dropped(progress)
        if not progress.has_method_run and self._has_changed_in_place(key, performed):
            self._warn("has performed %s, and must repeat it: %s", progress, CHANGED_IN_PLACE)
        if progress.is_added_again:
            progress.problem = "its method has added it again"
            progress.checksum = self._checksum(key)
        else:
            progress.forget_problem()
        return progress.is_added_again

    async def _wait_for_step(self) -> None:
        """Wait until the attempt may read the state, which lasts until its next suspension."""
        await self._slices.wait()
        while self._items.is_busy and self._driver.error is None:
            await self._items.wait()
            await self._slices.wait()

    def _on_result(self, key: object, is_added_again: bool) -> None:
        if progress := self._taken.get(key):
            progress.has_method_run = True
            progress.has_any_result = True
            progress.is_added_again |= is_added_again

    def _has_changed_in_place(self, key: object, performed: _Performed) -> bool:
        if key not in self._items or self._is_pending(key, performed.item):
            return False
        kind = type(self._machine)
        return not is_same_item(kind, self._outbox.attribute, performed.original, performed.item)

    def _is_pending(self, key: object, item: object) -> bool:
        """Return False if this member's copy of the state shows that an item has changed."""
        if self._driver.parts.applier.installing:
            return True
        return self._items.is_pending(key, item)

    def _logged_form(self, key: object) -> object:
        try:
            return self._items.logged_form(key)
        except TypeError as error:
            raise _AttemptError(
                "it has the wrong type or is too large, so no call could record it",
                "cannot perform %s until a call replaces or removes it: %s",
            ) from error

    def _encode(self, key: object, performed: _Performed) -> bytes:
        method = getattr(type(self._machine), self._outbox.method)
        try:
            arguments = (key, performed.item, performed.result)
            # Refusing the result would repeat an action that has succeeded.
            _, change = call(self._machine, method, arguments, {}, may_lose_types=True)
            return self._encoder.encode(change, "the call with the result")
        except InvalidChangeError as error:
            raise _AttemptError(
                "its result has the wrong type or is too large, so it cannot be recorded",
                "has performed %s, but cannot record its result. Correct the handler and restart "
                "the members, which repeats the action: %s",
            ) from error

    async def _submit(self, progress: _Progress, data: bytes) -> bytes:
        """Submit a result. Unlike ``Participant.submit``, this works while the member closes."""
        while True:
            try:
                return await self._driver.submits.submit(data, len(data), RECORD_SECONDS)
            except OverloadedError:  # the attempt keeps its slot, which limits what a kill repeats
                progress.activity = "the member failed to record its result: OverloadedError"
                await asyncio.sleep(TICK_SECONDS)

    async def _record(self, progress: _Progress, item: object, data: bytes) -> None:
        """Submit a result, and count or report the outcome of its call."""
        outcome = await self._submit(progress, data)
        await self._items.wait()  # a later call may be running
        try:
            outcomes.unpack(outcome, lambda _: None)
        except ApplyError as error:
            if error.kind == InvalidChangeError.__name__ and self._is_pending(progress.key, item):
                raise _AttemptError(
                    "the cluster has rejected the call with its result",
                    "has performed %s, and will submit its result again: %s",
                ) from error
            # Any call on cells is undone if its writes cannot be stored.
            has_cells = self._driver.parts.applier.cells is not None
            may_undo = self._is_atomic() or (has_cells and not progress.has_method_run)
            if may_undo and not refusals.received(error) and self._is_pending(progress.key, item):
                if not progress.is_undone:
                    progress.is_undone = True
                    self._log_exception("has performed and kept", progress, error)
                raise _AttemptError(
                    f"its method {self._outbox.method} has raised {printable(error.kind)}",
                    "has performed %s, and will submit its result again: %s",
                ) from error
            # The item is gone, and the call has no other caller, so each such error is logged.
            self._log_exception("has performed and removed", progress, error)
        else:
            if progress.has_method_run:  # otherwise an earlier call has changed or removed the item
                self._performed += 1
                self._consecutive_failures = 0

    # -- reports

    def _log_exception(self, effect: str, progress: _Progress, error: ApplyError) -> None:
        self._driver.parts.logger.error(
            f"the outbox %s {effect} %s, but its method %s failed: %s",
            self._outbox.attribute,
            progress.name,
            self._outbox.method,
            printable(error, LONGEST_ERROR),
            exc_info=error,
        )

    def _warn_if_dropped(self, progress: _Progress) -> None:
        """Warn if a performed item is gone, although no result was recorded for it."""
        # A former master may have missed its successor's result.
        has_led = self._member.is_master and self._driver.replica.local.promised == progress.ballot
        if has_led and not progress.has_any_result and progress.key not in self._items:
            self._warn("has performed %s, and dropped its result: %s", progress, REMOVED)

    def _on_failure(
        self, progress: _Progress, failure: _AttemptError, cause: BaseException | None
    ) -> None:
        self._failures += 1
        self._consecutive_failures += 1
        progress.problem = failure.problem
        # Warnings are limited for the whole outbox, so those of other items could hide this one's.
        retry_at = self._driver.clock() + progress.next_pause_seconds
        will_be_stuck = progress.since is not None and retry_at - progress.since >= WARNING_SECONDS
        if will_be_stuck and not progress.has_logged_error:
            progress.has_logged_error = True
            self._driver.parts.logger.error(
                "the outbox %s keeps failing at %s: %s",
                self._outbox.attribute,
                progress.name,
                failure.problem,
                exc_info=cause,
            )
        else:
            self._warn(failure.report, progress, failure.problem, cause)

    def _warn(
        self, report: str, progress: _Progress, problem: str, cause: BaseException | None = None
    ) -> None:
        """Log a report, which has places for a key and a problem, unless it was logged recently."""
        self._log_warning(report, progress.name, problem, cause=cause)

    def _log_warning(
        self, report: str, *values: object, cause: BaseException | None = None
    ) -> None:
        now = self._driver.clock()
        if now >= self._warned_at.get(report, -math.inf) + WARNING_SECONDS:
            self._warned_at[report] = now
            self._driver.parts.logger.warning(
                f"the outbox %s {report}",
                self._outbox.attribute,
                *values,
                exc_info=cause,
            )


async def _perform(
    handler: OutboxHandler, key: object, item: object, caches: CacheBackends
) -> object:
    """Call a handler. Any exception is a failure of that item, unless the program is ending."""
    try:
        return await perform(handler, key, item, caches)
    except KeyboardInterrupt, GeneratorExit:
        raise
    except BaseException as error:
        # A function also gets ``CancelledError`` if it awaits another task that was cancelled.
        task = asyncio.current_task()
        if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
            raise
        raise _AttemptError(
            f"its last attempt raised {_kind(error)}", "will retry %s: %s"
        ) from error


def _kind(error: BaseException) -> str:
    return printable(type(error).__name__)

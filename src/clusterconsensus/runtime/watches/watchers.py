"""The waiting watches of a member.

A *waiter* is a local watch or a client's request. It lists queries, each with the digest that it
knows. After a change, one task makes a *pass* over the waiters: it runs each query once, and wakes
the waiters that have a new result. The ``Budget`` spaces the passes, so a busy state only makes
watches skip more results.

A waiter gets only results that are at least as recent as the local state when it began to wait. A
*barrier*, which is a read without a query, raises the errors of the member itself. One precedes
each wait, which makes its result linearizable. Another follows it if the state has changed since,
because only a read compares the local copy with the master's.

Watches share a query only if their context variables are the same. With a request id, each request
of a client therefore has new queries. Those have no age by which to order them, so their order is
random: a request may end before its turn does, and any fixed order would starve the last ones.

Other watches may receive the result of any run, so no query runs in a caller's task, by which an
application may know its user.
"""

import asyncio
import math
from asyncio import Task  # the original class, even after nest_asyncio has replaced it
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextvars import Context
from operator import attrgetter
from random import Random
from typing import Any

from clusterconsensus.calls.watch import HOLD_SECONDS, QueryWatch
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.watches.watch_budget import Budget
from clusterconsensus.runtime.watches.watched_queries import (
    NEVER,
    LocalQuery,
    Position,
    Result,
    WatchedQueries,
    WatchedQuery,
    copy_of_error,
    is_error_of_query,
)
from clusterconsensus.util.in_context import in_context

Failures = dict[WatchedQuery, Exception]

MIN_REST_SECONDS = 0.01
"""The shortest rest after a change."""
LOCAL_WAKE_SECONDS = 0.00003
"""The work that a woken local watch counts as, for its barriers and its next wait."""
BYTE_SECONDS = 2e-9
"""The work that each byte of a result counts as, for its response."""
TURN_SECONDS = 0.25
TURN_BYTES = 1024 * 1024
"""A waiter that has results is woken after this time or size, before its other queries run."""
CHECK_SHARE = 0.2
"""The fraction of ``HOLD_SECONDS`` that the periodic barrier of local watches may take."""

_LOCAL = {"consistency": "local"}


class Waiter:
    """A wait for one of several queries to have another result.

    Arguments:
        known: Each query with the digest of the result that the watch has.
        wake_seconds: The work that follows if the pass wakes it.
        holds: Whether to wait for a change. Otherwise the wait ends once its queries are checked.
    """

    __slots__ = ("found", "holds", "known", "since", "wake_seconds", "woken")

    def __init__(
        self, known: Sequence[tuple[WatchedQuery, str]], wake_seconds: float, *, holds: bool = True
    ) -> None:
        self.known = known
        self.wake_seconds = wake_seconds
        self.holds = holds
        self.found: dict[int, Result | Exception] = {}
        """New results and errors by their index in ``known``. Other waiters get the same errors."""
        self.woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.since = self.woken.get_loop().time()
        """When its watch began to wait for this result, perhaps in a wait that was cancelled."""

    def wake(self) -> None:
        """End the wait. Idempotent."""
        if not self.woken.done():
            self.woken.set_result(None)

    def rank(self) -> tuple[bool, Position]:
        """Return its place in a pass: first if it lacks a result, and then by its oldest run."""
        return min([(query.digest in (known, None), query.position) for query, known in self.known])


class Watchers:
    """The waiting watches of one member.

    Arguments:
        serving: Returns the driver, or raises if the member cannot serve.
        read: ``Participant.read``.
    """

    def __init__(self, serving: Callable[[], Driver], read: Callable[..., Awaitable[Any]]) -> None:
        self.serving = serving
        self._read = read
        self.queries = WatchedQueries()
        self._waiters: dict[Waiter, None] = {}
        self._local_waiters: dict[Waiter, None] = {}
        self._unchecked: dict[Waiter, None] = {}
        """The waiters that need a pass even if the state does not change."""
        self._count = 0
        self._unpaid_seconds = 0.0
        """The work for results out of turn, for which the next pass rests."""
        self._has_work = asyncio.Event()
        self._passes: asyncio.Task[None] | None = None
        self._upkeep: asyncio.Task[None] | None = None
        self._is_closed = False

    def __len__(self) -> int:
        return self._count

    def watch[AnswerT](
        self,
        function: Callable[..., AnswerT],
        arguments: Sequence[object],
        named: Mapping[str, object],
        timeout: float | None,
    ) -> QueryWatch[AnswerT]:
        """Return a watch for a caller in this process; see ``Participant.watch``."""
        own_query: LocalQuery | None = None  # it has the context of the first outcome
        has_raised = False  # if so, the next outcome comes from a pass too
        # If a wait was cancelled after its turn, the caller's timeout may be too short for two
        # barriers. The next result is then computed out of turn.
        has_missed = False
        since = math.inf  # a cancelled wait keeps its place, or heartbeats could starve a watch

        async def read(known: str) -> tuple[str, AnswerT] | None:
            nonlocal own_query, has_raised, has_missed, since
            self.serving()  # only the member's event loop may use ``queries``
            query = own_query or self.queries.local(function, arguments, named)
            waiter = Waiter([(query, known)], LOCAL_WAKE_SECONDS)
            waiter.since = min(waiter.since, since)
            since = math.inf
            result: Result | None
            try:
                if has_missed:
                    has_missed = False
                    result = await _start(self._out_of_turn(query, timeout), query.context.copy())
                elif known or has_raised:
                    result = await self._next_locally(query, waiter, timeout)
                else:
                    result = await self.run(query, timeout=timeout)
            except asyncio.CancelledError:
                has_missed = bool(waiter.found)
                since = waiter.since
                raise
            except Exception as error:
                if is_error_of_query(error):
                    has_raised = True
                    own_query = query
                raise
            if result is None or result.digest == known:
                return None
            has_raised = False
            own_query = query
            return result.digest, result.value

        return QueryWatch(read)

    async def _next_locally(
        self, query: LocalQuery, waiter: Waiter, timeout: float | None
    ) -> Result | None:
        """Wait for a copy of another result. Return None if the wait has ended without one."""
        driver = self.serving()
        confirmed = position_of(driver)  # a change during the barrier may escape its comparison
        query.waiting += 1
        try:
            await self._read(nothing, timeout=timeout)
            self._local_waiters[waiter] = None
            await self.wait(waiter)
        finally:
            query.waiting -= 1
            self._local_waiters.pop(waiter, None)
        found = waiter.found.get(0)
        if not isinstance(found, Result) or has_moved(driver, confirmed):
            await self._read(nothing, timeout=timeout)
        if driver.repairer.repairs != confirmed[0]:
            return None
        if not isinstance(found, Exception):
            return found
        if is_error_of_query(found):
            raise copy_of_error(found)
        return await self.run(query, timeout=timeout)  # the member may have recovered

    async def _out_of_turn(self, query: LocalQuery, timeout: float | None) -> Result:
        """Return a copy of the result right after one barrier, as a read does."""
        driver = self.serving()
        cpu_seconds = driver.parts.environment.cpu_seconds
        await self._read(nothing, timeout=timeout)
        began = cpu_seconds()
        try:
            kept = query.kept_since(position_of(driver))
            return query.copy(kept or await self._run(query, _LOCAL))
        finally:
            self._unpaid_seconds += cpu_seconds() - began

    def run(self, query: WatchedQuery, **options: object) -> Awaitable[Result]:
        """Make an ordinary read with these options. It has a task of its own.

        Cancelling the caller cancels that task.
        """
        return _start(self._run_and_copy(query, options), query.context.copy())

    async def _run_and_copy(self, query: WatchedQuery, options: Mapping[str, object]) -> Result:
        return query.copy(await self._run(query, options))

    async def _run(self, query: WatchedQuery, options: Mapping[str, object]) -> Result:
        """Make a read in the current task and context. Its result may refer to the state."""
        position = position_of(self.serving())
        result = query.result_of(await self._read(query.bind(), **options))
        self.queries.record(query, result, position)
        return result

    async def wait(self, waiter: Waiter) -> None:
        """Wait until a waiter is woken: by a pass, by its owner, or because the member stops."""
        driver = self.serving()
        self._waiters[waiter] = None
        self._unchecked[waiter] = None
        self._count += len(waiter.known)
        self._has_work.set()
        try:
            if self._passes is None:
                self._passes = _start(self._make_passes(driver), Context())
            self._start_upkeep()
            await waiter.woken
        finally:
            self._count -= len(waiter.known)
            self._unchecked.pop(waiter, None)
            del self._waiters[waiter]
            if not self._waiters:
                self._has_work.set()  # lets the task end

    def retain(self, queries: Sequence[WatchedQuery]) -> None:
        """Remember a client's queries for a few seconds, so that its next request runs none."""
        self.queries.retain(queries)
        self._start_upkeep()

    async def aclose(self) -> None:
        """Wake all watches of a closing member, whose barriers then raise."""
        self._is_closed = True
        self._wake_all()
        if tasks := [task for task in (self._passes, self._upkeep) if task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _wake_all(self) -> None:
        for waiter in self._waiters:
            waiter.wake()

    # -- passes

    async def _make_passes(self, driver: Driver) -> None:
        """Check the waiters after each change, until none is left after a rest."""
        environment = driver.parts.environment
        budget = Budget(environment.cpu_seconds)
        position = position_of(driver)

        def on_progress() -> None:
            if driver.serving:
                self._has_work.set()
            else:
                self._wake_all()

        driver.reads.progress_listeners.append(on_progress)
        try:
            while self._waiters:
                await self._has_work.wait()
                self._has_work.clear()
                budget.begin_slice()
                has_changed = position != position_of(driver)
                position = position_of(driver)
                # A client's request may end before its turn, so the order decides who is served.
                due = self._waiters if has_changed else self._unchecked
                waiters = _in_order(due, environment.chance)
                self._unchecked = {}
                failed: Failures = {}
                for waiter in waiters:
                    await self._check(waiter, position, failed, budget, environment.chance)
                waiters.clear()  # they refer to results
                min_rest_seconds = MIN_REST_SECONDS if has_changed or failed else 0.0
                failed.clear()
                budget.add(self._unpaid_seconds)
                self._unpaid_seconds = 0.0
                await budget.rest(min_rest_seconds)
        finally:
            driver.reads.progress_listeners.remove(on_progress)
            self._passes = None

    async def _check(
        self,
        waiter: Waiter,
        position: Position,
        failed: Failures,
        budget: Budget,
        chance: Random,
    ) -> None:
        """Give a waiter its turn in the pass that began at ``position``.

        ``failed`` collects the queries that have raised in this pass, so that each runs only once.
        """
        if budget.is_slice_over():
            await budget.pause()
        lacking: list[int] = []
        outdated: list[tuple[Position, float, int]] = []
        for index, (query, known) in enumerate(waiter.known):
            if query.digest not in (known, None):
                lacking.append(index)
            elif query.position < position or query.digest is None:
                lot = chance.random() if query.position == NEVER else 0.0
                outdated.append((query.position, lot, index))
        if not (lacking or outdated) and waiter.holds:
            return
        # A query that runs for others is never the most outdated, so either kind may go first.
        # A client lists the queries last whose results it has just received.
        oldest = [index for _, _, index in sorted(outdated)]
        is_lacking_first = not (lacking and oldest) or chance.random() < 0.5
        clock = waiter.woken.get_loop().time
        ends_at = clock() + TURN_SECONDS
        size = 0
        for index in lacking + oldest if is_lacking_first else oldest + lacking:
            if waiter.found and (size >= TURN_BYTES or clock() >= ends_at):
                break
            if budget.is_slice_over():
                await budget.pause()
            if waiter.woken.done():
                return
            query, known = waiter.known[index]
            if query in failed:
                waiter.found[index] = failed[query]
                continue
            try:
                result = query.kept_since(position)
                if result is None:
                    result = await in_context(query.context.copy(), self._run(query, _LOCAL))
                if result.digest != known:
                    waiter.found[index] = query.copy(result)
                    size += result.size
            except Exception as error:
                self.queries.record_error(query, position)
                failed[query] = error
                waiter.found[index] = error
        if waiter.found or not waiter.holds:
            budget.add(waiter.wake_seconds + size * BYTE_SECONDS)
            waiter.wake()

    # -- upkeep

    def _start_upkeep(self) -> None:
        if self._upkeep is None and not self._is_closed:
            self._upkeep = _start(self._keep_up(), Context())

    async def _keep_up(self) -> None:
        """Forget the queries of clients that have left, and notice a lost majority."""
        try:
            while self.queries.age() or self._waiters:
                await asyncio.sleep((1 - CHECK_SHARE) * HOLD_SECONDS)
                if self._local_waiters:
                    await self._check_member()
        finally:
            self._upkeep = None

    async def _check_member(self) -> None:
        """Make one barrier for all local watches. If it fails, each makes its own."""
        try:
            await self._read(nothing, timeout=CHECK_SHARE * HOLD_SECONDS)
        except Exception:
            # A pass may take long, so they do not wait for their turns.
            budget = Budget(cpu_seconds=lambda: 0.0)
            for waiter in list(self._local_waiters):
                waiter.wake()
                budget.add(LOCAL_WAKE_SECONDS)
                if budget.is_slice_over():
                    await budget.pause()


def _in_order(waiters: Iterable[Waiter], chance: Random) -> list[Waiter]:
    """Return waiters by rank and age. Those with new queries are shuffled, and go first or last."""
    ranks = {waiter: waiter.rank() for waiter in waiters}
    new = [waiter for waiter, rank in ranks.items() if rank == (True, NEVER)]
    for waiter in new:
        del ranks[waiter]
    chance.shuffle(new)
    ranked = sorted(sorted(ranks, key=attrgetter("since")), key=ranks.__getitem__)
    return new + ranked if new and ranked and chance.random() < 0.5 else ranked + new


def position_of(driver: Driver) -> Position:
    """Return the position of the local state. A repair changes the state at the same sequence."""
    return driver.repairer.repairs, driver.parts.applier.applied


def has_moved(driver: Driver, position: Position) -> bool:
    """Return whether the local state may be past a position, if only by a part of an entry."""
    return position_of(driver) != position or not driver.parts.applier.is_between_entries


def nothing(state: object) -> None:
    """Read nothing; the query of a barrier."""


def _start[AnswerT](work: Coroutine[None, None, AnswerT], context: Context) -> Task[AnswerT]:
    """Start a task without the loop's task factory, which may pass on the caller's user."""
    return Task(work, name="watches", context=context)

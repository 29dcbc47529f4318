"""The functions that ``Jobs.task`` has registered, and how a worker runs them.

The tasks of a queue have different limits, and a worker may not know them all. So a task's record
counts its failures, and the queue only counts the workers that were lost since the last one.

A *miss* is the delivery of a task to a worker that cannot run it, because the worker lacks the
function or the arguments do not fit. The task is then postponed for another worker. ``execution``
defines the other terms.
"""

import asyncio
import inspect
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from typing import Any

from msgspec.structs import replace

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.codec.unset import unset_within
from clusterconsensus.jobs import functions
from clusterconsensus.jobs.runner import JobPlan, OwnLimits, Registration
from clusterconsensus.jobs.running_job import logger
from clusterconsensus.jobs.tasks.execution import Execution, Limits, TaskTry
from clusterconsensus.jobs.tasks.records import MAX_UNSET_BYTES, Records
from clusterconsensus.jobs.tasks.running import (
    PermanentError,
    RetryLater,
    RunningTask,
    running_task,
)
from clusterconsensus.jobs.tasks.signature import Arguments, Signature
from clusterconsensus.jobs.tasks.store_calls import Work, drive
from clusterconsensus.jobs.tasks.subtask_wait import SubtaskWait, subtask_wait
from clusterconsensus.store.model.tickets import Ticket
from clusterconsensus.store.recipes.dead_letters import describe
from clusterconsensus.store.recipes.queue import Entry, end_with_finish, postpone, set_backoff
from clusterconsensus.store.recipes.schedule import loops_of
from clusterconsensus.store.running.loops import Loops
from clusterconsensus.store.task_record import Record
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.util.affinity import is_in_event_loop

NAME = "jobs-tasks"
"""The start of the keys, of the names of the queues, and the name of the sweep's schedule."""

SWEEP_SECONDS = 60
CLAIM_SECONDS = 30.0

MAX_LOSSES = 5
"""The ``max_tries`` of the queues."""

MAX_MISSES = 20
MAX_MISS_SECONDS = 300.0
"""A task that no worker can run is postponed this often, for an hour in total."""

BRIEF_BYTES = 300
"""The length of an error, as JSON, that fits into the room that each record reserves."""

_UNKNOWN_TASK_LIMITS = Limits(
    time_limit=None, stop_at_limit=False, max_attempts=MAX_LOSSES, backoff=0, max_backoff=0
)
"""The limits of a task that this process has not registered."""


class TaskAbandonedError(Exception):
    """The error of a task that no worker has finished."""


@dataclass(frozen=True)
class Definition:
    """One registered function, with its options."""

    function: functions.Function
    name: str
    signature: Signature
    is_async: bool
    limits: Limits
    queue: str
    result_ttl: float


@dataclass
class _Call:
    """A stored call that this process can run."""

    definition: Definition
    arguments: Arguments
    running: RunningTask
    delay: float = 0.0
    """The backoff if this try fails."""


class Tasks:
    """The tasks of one ``Jobs`` object, whose store and context can be replaced at any time."""

    def __init__(
        self,
        plan: JobPlan,
        store_of: Callable[[], Any],
        context_of: Callable[[], functions.JobContext | None],
    ) -> None:
        self.by_name: dict[str, Definition] = {}
        self.queues: dict[str, dict[str, int]] = {}
        """The options that the tasks of each queue have given for it."""
        self.context_of = context_of
        """Returns the current ``Jobs.context``, within which each function runs."""
        self._plan = plan
        """The jobs that a worker will run. Each queue of tasks is registered there as one job."""
        self._store_of = store_of
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop of an async store, once ``bind`` has been called."""
        # The cache has room for two stores: a blocking one, and the async one that it wraps.
        self._execution_on = lru_cache(maxsize=2)(
            lambda store, loop: TaskExecution(self, Records(store, NAME, ttl=None, loop=loop))
        )

    def execution(self, store: Any = None) -> TaskExecution:
        """Return the ``TaskExecution`` for a store, by default for the current one."""
        return self._execution_on(store or self._store_of(), self._loop)

    def call(self, what: str, work: Callable[[TaskExecution], Work[Any]]) -> Any:
        """Run ``work`` to its end on a blocking store, or return its coroutine on an async one.

        ``what`` is the name of the calling public method, for the error message.
        """
        if self._plan.is_blocking:
            return drive(work(self.execution()))
        if not is_in_event_loop():  # a task would be lost with a coroutine that is never awaited
            raise RuntimeError(
                f"the store is async, so {what}() must be awaited: call it from an async function, "
                "or use clusterconsensus.sync.Store"
            )
        return work(self.execution())

    def add(self, new: Definition, queue_options: dict[str, int]) -> None:
        """Register a task, with the options that it has given for its whole queue."""
        plan = self._plan
        if plan.runner is not None and plan.runner.is_active:
            raise RuntimeError(f"task {new.name!r} must be registered before the jobs are started")
        if new.name in self.by_name:
            raise ValueError(f"task {new.name!r} is already registered; pass another name=")
        given = self.queues.get(new.queue, {})
        for key, value in queue_options.items():
            if key in given and given[key] != value:
                raise ValueError(
                    f"task {new.name!r} has {key}={value}, but another task of its queue has "
                    f"{given[key]}; use one value, or pass another queue="
                )
        self.by_name[new.name] = new
        self.queues[new.queue] = given | queue_options
        self._update_plan(new.queue)

    def _update_plan(self, queue: str) -> None:
        """Make workers serve a queue of tasks, apply their limits, and sweep for orphans."""
        plan = self._plan
        plan.own_limits = OwnLimits(
            stops=any(each.limits.stops for each in self.by_name.values()),
            overdue_after=lambda entry: self.limits_of(entry.value).overdue_after(),
            on_timeout=lambda claim, error: self.execution().fail_blocked(claim, error),
        )
        plan.registrations[f"tasks of queue {queue!r}"] = Registration(
            partial(self._loops, queue),
            self.run,
            is_async=False,
            time_limit=None,
            concurrency=self.queues[queue].get("concurrency"),
            stops_at_limit=False,
            has_own_limits=True,
            is_async_for=None if plan.is_blocking else self.is_async,
        )
        plan.registrations["sweep of tasks"] = Registration(
            lambda: loops_of(wrapped(self._store_of().schedule(NAME, every=SWEEP_SECONDS))),
            lambda tick: self.call("sweep", TaskExecution.close_orphans),
            is_async=not plan.is_blocking,
            time_limit=None,
            concurrency=1,
            stops_at_limit=False,
            is_sweep=True,
        )

    def queue(self, name: str) -> Any:
        """Return the store's queue for a queue of tasks."""
        records = self.execution().records
        ttl = self.queues[name].get("ttl", CLAIM_SECONDS)
        return records.store.queue(records.queue_name(name), Ticket, ttl=ttl, max_tries=MAX_LOSSES)

    def bind(self) -> None:
        """Note the running event loop, through which the threads of tasks reach an async store."""
        self._loop = None if self._plan.is_blocking else asyncio.get_running_loop()

    def _loops(self, name: str) -> Loops:
        """Return the consumer loops of a queue, and bind the tasks to the running event loop.

        The runner calls this each time that the jobs are started.
        """
        self.bind()
        loops: Loops = wrapped(self.queue(name)).internals
        return loops

    def limits_of(self, ticket: Ticket) -> Limits:
        """Return the limits of a task."""
        definition = self.by_name.get(ticket.path)
        return _UNKNOWN_TASK_LIMITS if definition is None else definition.limits

    def is_async(self, entry: Entry[Ticket]) -> bool:
        """Return whether the task of an entry needs no thread."""
        definition = self.by_name.get(entry.value.path)
        return definition is None or definition.is_async  # an unknown task is only postponed

    def run(self, entry: Entry[Ticket]) -> object:
        """Run the task of an entry in this thread, or return a coroutine in an event loop."""
        in_loop = is_in_event_loop()
        work = self.execution().perform(entry, in_loop=in_loop)
        return work if in_loop else drive(work)


class TaskExecution(Execution[_Call]):
    """The ``Execution`` for functions that were registered with ``Jobs.task``."""

    logger = logger
    abandoned_error = TaskAbandonedError
    limit_name = "time limit"
    resets_tries = True

    def __init__(self, tasks: Tasks, records: Records) -> None:
        super().__init__(records)
        self.tasks = tasks

    def now(self) -> datetime:
        return datetime.now(UTC)

    def limits_of(self, ticket: Ticket) -> Limits:
        return self.tasks.limits_of(ticket)

    def tries_of(self, record: Record, charged: int) -> tuple[int, int]:
        """Return the number of this try, and the most tries that the task may have.

        ``charged`` is the queue's count of the entry's tries. The returned try number is 0 if the
        queue itself enforces the limit.
        """
        max_tries = self.limits_of(record).max_attempts
        if max_tries >= MAX_LOSSES:  # the queue's own limit is reached first
            return 0, max_tries
        # If a miss followed the death of a worker, ``postpone`` has reset the queue's count. Only
        # the status RUNNING still shows that lost try.
        has_uncounted_loss = record.status == "RUNNING" and record.misses > 0
        tries = charged + 1 if has_uncounted_loss else charged
        return tries, max_tries

    def resolve(self, record: Record) -> _Call:
        definition = self.tasks.by_name.get(record.path)
        if definition is None:
            raise LookupError(f"this worker has no task {record.path!r:.200}")
        definition.signature.check_fields(record)
        return _Call(definition, definition.signature.call_of(record), RunningTask())

    async def postpone(self, run: TaskTry[None], error: Exception) -> str:
        """Delay a task that this worker cannot run. After too many misses, return why it fails.

        The result is empty if the task was delayed.
        """
        record = run.record.reopened()
        entry = run.entry
        was_requeued = run.record.finished_at is not None
        if record.misses >= MAX_MISSES and not was_requeued:
            return f"no worker could run it in {record.misses + 1} deliveries: {describe(error)}"
        logger.warning("task %s (%r) is postponed: %.500r", record.id, record.path, error)
        errors = [{"cause": _brief(describe(error, "postponed: "))}]
        ready = replace(record, misses=record.misses + 1, token=entry.token, errors=errors)
        # After an earlier delivery, the status RUNNING means that a worker was lost. It must then
        # stay, so that ``tries_of`` counts that try.
        if entry.tries == 1 and not record.misses:
            ready.status = "READY"
        await self.records.start(ready, run.revision, entry.id, resets_tries=True)
        postpone(entry, min(2.0**record.misses, MAX_MISS_SECONDS))
        return ""

    def started(self, record: Record, worker: str) -> Record:
        """Return the record to save when a worker begins a try.

        The worker replaces those of earlier tries in ``worker_ids``, so that retries do not make
        the record grow. ``misses`` counts consecutive deliveries to workers that could not run the
        task. This worker can run it, so that count is reset.
        """
        return replace(record, worker_ids=[worker], misses=0)

    def begin(self, run: TaskTry[_Call]) -> tuple[Callable[[], Any], bool]:
        """Set the backoff and ``current_task``. Return the call, and whether it is async."""
        call = run.task
        limits = call.definition.limits
        retries = run.record.retries
        if retries + 1 < limits.max_attempts:
            # Exponential backoff with jitter. The cap on the exponent prevents an overflow.
            longest = min(limits.backoff * 2.0 ** min(retries, 100), limits.max_backoff)
            call.delay = longest * wrapped(self.records.store).chance.uniform(0.5, 1)
        set_backoff(run.entry, call.delay, call.delay)
        call.running = RunningTask(run, self.records)
        running_task.set(call.running)
        subtask_wait.set(SubtaskWait(run.record))
        return self._in_context(run), call.definition.is_async

    def _in_context(self, run: TaskTry[_Call]) -> Callable[[], object]:
        """Return a function that runs a task within ``Jobs.context``, and returns its value.

        The context wraps *jobs*, which take one argument and whose results are discarded. So the
        task's function is adapted to a job that leaves its result in ``value``. In an event loop,
        the returned function is async.
        """
        function: Callable[..., Any] = run.task.definition.function
        is_async = run.task.definition.is_async
        args, kwargs = run.task.arguments
        value = None  # it stays None if the context suppresses the function's exception

        def invoke(_: object) -> None:
            nonlocal value
            value = function(*args, **kwargs)

        async def invoke_async(_: object) -> None:
            nonlocal value
            value = await function(*args, **kwargs)

        job = functions.in_context(
            invoke_async if is_async else invoke, self.tasks.context_of, is_async=is_async
        )

        async def in_loop() -> object:
            await job(run)  # type: ignore[misc]  # the job is async here
            return value

        def in_thread() -> object:
            blocking_job = functions.in_own_event_loop(job) if is_async else job
            blocking_job(run)
            return value

        return in_loop if is_in_event_loop() else in_thread

    def succeeded(self, run: TaskTry[_Call], value: object) -> Record:
        """Return the final record, and tell the entry that saving it is the job's last step."""
        definition = run.task.definition
        if inspect.iscoroutine(value):  # from a decorator that hides an async function
            value.close()
            raise TypeError(f"task {definition.name!r} returned a coroutine instead of awaiting it")
        stored = None
        refusal = ""
        if run.record.result_ttl:
            stored, refusal = definition.signature.result.dump_with_refusal(value)
        end_with_finish(run.entry)
        now = self.now()
        return replace(
            run.record,
            status="SUCCESSFUL",
            return_value=stored,
            refusal=refusal,
            finished_at=now,
            # Results are what fills a store, so they keep only what ``TaskResult`` shows.
            run_us=(now - (run.record.started_at or now)) // timedelta(microseconds=1),
            started_at=None,
            last_attempted_at=None,
            worker_ids=[],
            args=[],
            kwargs={},
            positional=None,
            extra_keys=None,
            unset=[] if type(stored) in SIMPLE else unset_within(value, MAX_UNSET_BYTES),
            errors=[],
        )

    def cancelled(self, record: Record) -> Record:
        return super().cancelled(_without_next_try(record))

    def failed(self, record: Record, error: BaseException) -> Record:
        """Return a record that has ended with an error, which replaces any earlier errors."""
        record = _without_next_try(record)
        cause = describe(error)
        # Reading the result of an orphan saves this error. That must work in a full store too, so
        # the text must fit into the room that the record has reserved.
        if isinstance(error, TaskAbandonedError):
            cause = _brief(cause)
        return replace(record, status="FAILED", finished_at=self.now(), errors=[{"cause": cause}])

    def for_retry(self, record: Record, error: BaseException, *, is_last: bool) -> Record | None:
        """Return the record for the next try, or None if the task must end.

        ``RetryLater`` does not count as a failed try.
        """
        if record.is_cancelled or isinstance(error, PermanentError):
            return None
        if isinstance(error, RetryLater):
            return replace(record, status="READY")
        ready = super().for_retry(record, error, is_last=is_last)
        return None if ready is None else _with_brief_errors(ready)

    def on_retry(self, run: TaskTry[_Call], error: BaseException) -> None:
        """Delay the entry until the next try, and log the error unless it is ``RetryLater``."""
        if isinstance(error, RetryLater):
            postpone(run.entry, error.seconds)
            return
        record = run.record
        delay = run.task.delay
        text = "try %d of task %s (%r) failed; the next one is in %.1f s"
        logger.error(text, record.retries + 1, record.id, record.path, delay, exc_info=error)
        postpone(run.entry, delay)

    def outcomes(self, run: TaskTry[_Call], record: Record) -> list[Record]:
        """Return the versions of an outcome to try in order, until the store accepts one.

        The first is complete. The second has no progress and shortened errors. If there is a return
        value, the third is a failure to save it.

        After a request to cancel, the task ends as cancelled if its function has seen the request
        or has failed.
        """
        writer = run.task.running.internals
        failed_after_request = run.record.is_cancelled and record.status == "FAILED"
        if writer.has_seen_cancellation or failed_after_request:
            record = self.cancelled(record)
        forms = [replace(record, progress=writer.progress), _with_brief_errors(record)]
        if record.return_value is not None or record.refusal:
            error = ValueError("the result exceeds max_change_bytes, or the store is full")
            forms.append(self.failed(run.record, error))
        return forms

    def on_end(self, record: Record, task: _Call | None) -> None:
        """Log a final failure, with the traceback of the exception that is being handled."""
        # ``running.id`` is empty for a failure outside a try, which ``Execution._fail`` logs.
        if record.status == "FAILED" and task is not None and task.running.id:
            text = "task %s (%r) has failed: %r"
            logger.error(text, record.id, record.path, record.cause(), exc_info=sys.exception())


def _without_next_try(record: Record) -> Record:
    """Return a record that does not count the retry for which its task is waiting, if any.

    A finished task reports ``retries + 1`` tries. If it ends while it waits for a retry, that would
    include a try that never ran.
    """
    is_retrying = record.status == "READY" and record.retries > 0
    return replace(record, retries=record.retries - 1) if is_retrying else record


def _brief(text: str) -> str:
    """Shorten an error's text until it fits into the room that each record reserves."""
    while len(json.dumps(text)) > BRIEF_BYTES:
        text = text[: len(text) * 3 // 4] + "..."
    return text


def _with_brief_errors(record: Record) -> Record:
    return replace(record, errors=[{"cause": _brief(each["cause"])} for each in record.errors])

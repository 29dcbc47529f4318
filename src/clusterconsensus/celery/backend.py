"""Celery's result backend."""

import json
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from contextvars import ContextVar, copy_context
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from celery import current_task, exceptions, platforms, signals, states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.result import ResultSet

from clusterconsensus.celery.chords import Chord
from clusterconsensus.celery.result_watch import watch_values
from clusterconsensus.celery.stores import get_store, logger, request
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store import QuotaExceededError
from clusterconsensus.store.caller.arguments import ATTEMPT_SECONDS
from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS, is_transient
from clusterconsensus.store.model.keys import Text, encoded
from clusterconsensus.store.model.limits import MAX_TTL_SECONDS
from clusterconsensus.sync.stream import Stream
from clusterconsensus.sync.wrapper import any_bridge_of, wrapped

PREFIX = b"celery/"

MIN_CHORD_SECONDS = 24 * 3600
"""A short ``result_expires`` must not end a chord whose parts are slow."""

LATE_RESULT_SECONDS = 3.0
"""The time after an outage in which a process above its time limit can still store its result."""

_storing: ContextVar[tuple[str, bool] | None] = ContextVar("storing", default=None)
"""The state that ``store_result`` is writing, and whether for a worker. ``set`` is not told."""

_pools: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The pool of each request. Celery forgets a request before it reports its hard time limit."""


class Backend(KeyValueStoreBackend):
    """The result backend for ``result_backend = "clusterconsensus://"``. Reads are linearizable.

    A worker waits for the end of an outage. Other callers get ``BackendGetMetaError`` or
    ``BackendStoreError``, except that ``AsyncResult.get`` waits until its timeout.
    """

    task_keyprefix, group_keyprefix, chord_keyprefix = "results/", "groups/", "chords/"
    supports_autoexpire = supports_native_join = True
    supports_failure_expires = supports_result_compression = True

    # -- keys

    def get(self, key: Text) -> Any:
        """Return the value of a key."""
        if _storing.get():  # Celery looks for an earlier success, which ``set`` does atomically
            return None
        return _call(lambda: get_store().get(PREFIX + encoded(key)), is_read=True)

    def set(self, key: Text, value: Text) -> None:
        """Write a key that expires. A task's success is never overwritten."""
        store, key = get_store(), PREFIX + encoded(key)
        state, is_of_worker = _storing.get() or (None, False)
        expires = self.app.conf.get("result_failure_expires") if state == states.FAILURE else None
        ttl = self.prepare_expires(self.expires if expires is None else expires, float) or None
        put_if = partial(store.put_if, key, value, ttl=ttl)

        def put() -> None:
            found = None if state == states.SUCCESS else store.entry(key)  # usually the only state
            try:
                while found is None or self.decode(found.value)["status"] != states.SUCCESS:
                    if put_if(revision=found.mod_revision if found else 0):
                        return
                    found = store.entry(key)
            except QuotaExceededError as error:
                # A worker must drain a full store. It would stall if it waited for room, and an
                # exception would end the worker, or leave the task unacknowledged.
                if not is_of_worker:
                    raise exceptions.BackendStoreError(str(error)) from error
                logger.error("dropped the state %r of %r: %s", state, key.decode(), error)

        _call(put if state else partial(store.put, key, value, ttl=ttl), is_patient=bool(state))

    def delete(self, key: Text) -> None:
        """Delete a key."""
        _call(lambda: get_store().delete(PREFIX + encoded(key)))

    def exception_safe_to_retry(self, exc: BaseException | None) -> bool:
        """Return whether an outage of the store or the broker has caused an error."""
        is_of_broker = isinstance(exc, exceptions.OperationalError)
        while exc is not None and not isinstance(exc, ConsensusError):
            exc = exc.__cause__
        return is_of_broker if exc is None else is_transient(exc)

    # -- states

    def store_result(self, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        """Store the state of a task, however long an outage lasts."""
        context = copy_context()
        context.run(_storing.set, (state, kwargs.get("request") is not None))
        return context.run(super().store_result, task_id, result, state, *args, **kwargs)

    def mark_as_done(
        self, task_id: str, result: Any, request: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Record a success, even if a soft time limit, or the gevent pool's, expires meanwhile."""
        # If a process dies after it has stored a success, Celery may acknowledge the message
        # without running it again. So with ``acks_late``, the chord must come first.
        is_chord_first = request and request.chord and current_task and current_task.acks_late
        alone = Context(vars(request), chord=None) if is_chord_first else request
        store_once = cache(partial(super().mark_as_done, task_id, result, alone, *args, **kwargs))
        while True:
            try:
                if is_chord_first:
                    self.on_chord_part_return(request, states.SUCCESS, result, on_sent=store_once)
                return store_once()
            except BaseException as error:  # by name, because gevent is optional
                if type(error).__name__ not in ("SoftTimeLimitExceeded", "Timeout"):
                    raise

    def mark_as_failure(self, task_id: str, exc: BaseException, *args: Any, **kwargs: Any) -> Any:
        """Record a failure, unless only storing a success has exceeded the hard time limit."""
        if isinstance(exc, exceptions.TimeLimitExceeded) and not current_task:
            began, key = time.monotonic(), PREFIX + self.get_key_for_task(task_id)
            read = partial(_call, lambda: get_store().get(key), is_patient=True)
            read()
            if time.monotonic() - began > OUTAGE_RETRY_SECONDS:
                time.sleep(LATE_RESULT_SECONDS)  # Celery kills the process only after this call
            _kill_if_overdue(task_id, exc)
            if (meta := self.decode(read())) and meta["status"] == states.SUCCESS:
                return self.mark_as_done(task_id, meta["result"], kwargs.get("request"))
        return super().mark_as_failure(task_id, exc, *args, **kwargs)

    # -- waiting

    def get_many(
        self, task_ids: Iterable[str], timeout: Any = None, interval: Any = None, **options: Any
    ) -> Iterator[tuple[str, Any]]:
        """Yield the id and the record of each task when it ends. ``interval`` paces callbacks."""
        store, pending = get_store(), {PREFIX + self.get_key_for_task(id): id for id in task_ids}
        stream = Stream(any_bridge_of(store), lambda: watch_values(wrapped(store), list(pending)))
        now, interval, intervals = time.monotonic(), interval or 0.5, 0
        deadline, next_interval = now + (math.inf if timeout is None else timeout), now + interval
        wait = ATTEMPT_SECONDS  # the first read has this long, even with a timeout of 0
        with closing(stream):
            while pending and intervals < (options.get("max_iterations") or math.inf):
                kvs = []
                with suppress(TimeoutError):
                    kvs = _call(partial(stream.next, wait), is_read=True)
                for kv in (kv for kv in kvs if kv.key in pending):
                    meta = self.decode_result(kv.value)
                    if on_message := options.get("on_message"):
                        on_message(meta)
                    if meta["status"] in options.get("READY_STATES", states.READY_STATES):
                        yield pending.pop(kv.key), meta
                if pending and time.monotonic() >= deadline:
                    raise exceptions.TimeoutError("The operation timed out.")
                if time.monotonic() >= next_interval:
                    if on_interval := options.get("on_interval"):
                        with suppress(exceptions.BackendGetMetaError):  # it reads the parents
                            on_interval()
                    next_interval, intervals = time.monotonic() + interval, intervals + 1
                wait = max(0, min(deadline, next_interval) - time.monotonic())

    def wait_for(self, task_id: str, *args: Any, on_interval: Any = None, **options: Any) -> Any:
        """Return the record of a task when it has ended."""
        [(_, meta)] = self.get_many([task_id], *args, on_interval=on_interval, **options)
        if on_interval and meta["status"] in states.PROPAGATE_STATES:
            on_interval()  # raises the exception of a failed part, instead of ``ChordError``
        return meta

    def wait_for_pending(self, result: Any, on_message: Any = None, **options: Any) -> Any:
        """Return the result of a task, and pass each of its states to ``on_message``."""
        if on_message:
            self.wait_for(result.id, on_message=on_message, **options)
        return super().wait_for_pending(result, **options)

    # -- chords

    def apply_chord(self, header_result_args: Any, body: Any, **options: Any) -> None:
        """Open a chord before its first part is sent."""
        group_id, results = header_result_args
        ttl = self.app.conf.get("result_chord_expires")
        if ttl is None:
            ttl = self.expires and max(float(self.expires), MIN_CHORD_SECONDS)
        chord = self._chord(group_id)
        _call(lambda: chord.open(self.prepare_expires(ttl, float) or MAX_TTL_SECONDS))
        # A subclass of list stands for a generator, which must not be consumed yet.
        if type(results) is list and any(isinstance(each, ResultSet) for each in results):
            _call(lambda: chord.record("shape", json.dumps(_nested_ids(results)).encode()))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Record the number of parts, before the last one is sent."""
        _call(lambda: self._chord(group_id).record("size", b"%d" % chord_size))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Make a running chord wait for one more part."""
        _call(lambda: self._chord(chord_id).record(f"added/{result.id}"))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Record the outcome of a part, and end the chord if it now has all."""
        if request.id and request.group:
            chord = self._chord(request.group)
            part = self.encode([request.group_index, state, self.encode_result(result, state)])
            record = partial(chord.record, f"parts/{request.id}", encoded(part))
            if head := _call(record, is_patient=True):
                send = partial(self._end_chord, self.app.signature(request.chord))
                chord.finish(head, send, options.get("on_sent", lambda: None))

    def _chord(self, group_id: str) -> Chord:
        return Chord(PREFIX + self.get_key_for_chord(group_id))

    def _end_chord(self, callback: Any, recorded: dict[str, bytes]) -> None:
        """Send the callback, or else fail it."""
        try:
            self._send(callback, self._header_values(recorded))
        except exceptions.SoftTimeLimitExceeded:
            raise
        except Exception as error:
            logger.exception("the chord of the callback %s failed", callback.id)
            is_of_part = isinstance(error, exceptions.ChordError)
            failure = error if is_of_part else exceptions.ChordError(f"failed to send: {error!r}")
            self.chord_error_from_stack(callback, failure)

    def _header_values(self, recorded: dict[str, bytes]) -> list[Any]:
        """Return the callback's argument, or raise ``ChordError`` for the first part to fail."""
        values, positions = {}, {}
        for name, part in recorded.items():
            kind, _, id = name.partition("/")
            if kind == "parts":
                index, state, values[id] = self.decode(part)
                positions[id] = math.inf if index is None else index
                if state in states.PROPAGATE_STATES:
                    cause = self.exception_to_python(values[id])
                    # Applications take the id from this text, which all backends share.
                    raise exceptions.ChordError(f"Dependency {id} raised {cause!r}") from cause

        def arrange(ids: list[Any]) -> list[Any]:
            return [arrange(each) if isinstance(each, list) else values[each] for each in ids]

        shape = recorded.get("shape")
        return arrange(json.loads(shape) if shape else sorted(values, key=positions.__getitem__))

    def _send(self, callback: Any, values: list[Any]) -> Any:
        """Send a callback, however long the broker is unavailable."""
        while True:
            try:
                return callback.delay(values)
            except Exception as error:
                if not self.exception_safe_to_retry(error):
                    raise
                logger.warning("failed to send the callback %s, retrying: %s", callback.id, error)
            time.sleep(OUTAGE_RETRY_SECONDS)


@signals.task_received.connect  # type: ignore[untyped-decorator]  # Celery has no annotations
def _remember_pool(sender: Any, request: Any, **_: Any) -> None:
    if sender.hub:  # without one, the pool reads its processes' reports in another thread
        _pools[request] = sender.pool


def _kill_if_overdue(task_id: str, error: BaseException) -> None:
    """Kill the prefork process of a task whose hard time limit an outage has delayed.

    The task may have returned meanwhile. After Celery's SIGTERM, its process would take a lock of
    the pool every 0.1 s. SIGKILL follows after the same time, and can thus deadlock the worker.
    """
    tries = [each for each in _pools if each.id == task_id and each.time_start]
    if tries and time.time() - tries[-1].time_start > error.args[0] + OUTAGE_RETRY_SECONDS:
        _pools[tries[-1]].terminate_job(tries[-1].worker_pid, platforms.signals.signum("KILL"))


def _nested_ids(results: Iterable[Any]) -> list[Any]:
    return [_nested_ids(each) if isinstance(each, ResultSet) else each.id for each in results]


def _call(call: Callable[[], Any], *, is_read: bool = False, is_patient: bool = False) -> Any:
    """Make an idempotent ``request``, and raise its errors as those of a result backend."""
    try:
        return request(call, is_patient=is_patient)
    except exceptions.OperationalError as error:
        error_class = exceptions.BackendGetMetaError if is_read else exceptions.BackendStoreError
        raise error_class(str(error)) from error

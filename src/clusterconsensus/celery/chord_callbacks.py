"""Builds the argument of a chord's callback from the outcomes of its parts, and sends it.

A chord's *parts* are the tasks of its header. A part's *outcome* is its position in the header, its
final state and its result.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Iterable

from celery import states
from celery.backends.base import Backend
from celery.canvas import Signature
from celery.exceptions import ChordError, SoftTimeLimitExceeded
from celery.result import ResultBase, ResultSet

from clusterconsensus.celery.chords import Header, Shape
from clusterconsensus.celery.outages import logger
from clusterconsensus.celery.result_sizes import shorten_exception
from clusterconsensus.store.caller.waiting import OUTAGE_RETRY_SECONDS
from clusterconsensus.store.model.keys import encoded
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES


def shape_of(results: Iterable[ResultBase]) -> Shape:
    """Return the ids of a header's results, with a list for each nested group."""
    return [shape_of(each) if isinstance(each, ResultSet) else each.id for each in results]


def encode_outcome(backend: Backend, index: int | None, state: str, result: object) -> bytes:
    """Return the value that a chord keeps for the part at ``index`` of its header."""
    prepared = backend.encode_result(result, state)
    outcome = encoded(backend.encode([index, state, prepared]))
    if len(outcome) > MAX_VALUE_BYTES and state in states.EXCEPTION_STATES:
        return encoded(backend.encode([index, state, shorten_exception(backend, prepared)]))
    return outcome


def position_of(backend: Backend, outcome: bytes) -> int | None:
    """Return the position in the header that ``encode_outcome`` has recorded."""
    index: int | None = backend.decode(outcome)[0]
    return index


def send_or_fail_callback(backend: Backend, callback: Signature, header: Header) -> None:
    """Send the callback. If a part or the send has failed, call its error handlers and fail it."""
    try:
        _send_callback(backend, callback, _callback_argument(backend, header))
    except SoftTimeLimitExceeded:
        raise  # not the chord's failure: ``Backend.mark_as_done`` tries again
    except Exception as error:
        logger.exception("the chord of the callback %r failed", callback.id)
        has_part_failed = isinstance(error, ChordError)
        failure = error if has_part_failed else ChordError(f"failed to send: {error!r}")
        backend.chord_error_from_stack(callback, failure)


def _callback_argument(backend: Backend, header: Header) -> list[object]:
    """Return the results of the parts, or raise ``ChordError`` for the first one to fail."""
    parts: list[tuple[float, str, object]] = []
    for task_id, outcome in header.outcomes:
        index, state, result = backend.decode(outcome)
        if state in states.PROPAGATE_STATES:
            cause = backend.exception_to_python(result)
            # Keep the wording of Celery's backends: applications parse the task's id from it.
            raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        # A part without a position in the header, as from ``add_to_chord``, comes last.
        parts.append((math.inf if index is None else index, task_id, result))
    parts.sort(key=lambda part: part[0])
    results: dict[str, deque[object]] = defaultdict(deque)
    for _, task_id, result in parts:
        results[task_id].append(result)
    return _arrange(results, header.shape or [task_id for _, task_id, _ in parts])


def _arrange(results: dict[str, deque[object]], shape: Shape) -> list[object]:
    """Replace each task id in the nested lists of ``shape`` with the next result of that id."""
    return [
        results[each].popleft() if isinstance(each, str) else _arrange(results, each)
        for each in shape
    ]


def _send_callback(backend: Backend, callback: Signature, argument: list[object]) -> None:
    """Send a callback, however long the broker is unavailable."""
    while True:
        try:
            callback.delay(argument)
            return
        except Exception as error:
            if not backend.exception_safe_to_retry(error):
                raise
            logger.warning("failed to send the callback %r, retrying: %s", callback.id, error)
        time.sleep(OUTAGE_RETRY_SECONDS)

"""Finds the validators that read a clock.

Snapshots and logged calls are validated again at each start, so such a validator can refuse data
that the member has acknowledged.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import msgspec

from clusterconsensus.codec.models import decode_as
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.fields import types_in
from clusterconsensus.machine.protection.forbidden_calls import (
    STOPWATCHES,
    CallDetector,
    Forbidden,
    may_observe,
)

MAX_OBSERVED_SNAPSHOTS = 100
LIMIT_SECONDS = 0.005

CLOCK_WARNING = (
    "%s is validated against the clock (%s). Members validate saved data again, so a start or "
    "another member can refuse or lose data that was acknowledged. Remove that check, and compare "
    "with self.context.time in the method"
)
HINT = (
    " (if a validator reads a clock, as FutureDatetime does, move that check into the method: the "
    "data then opens without loss)"
)

logger = logging.getLogger("clusterconsensus.machine")


def hint_for(error: Exception) -> str:
    """Return what to add to the error for saved data, if a record's own code has refused it."""
    return HINT if isinstance(error, msgspec.ValidationError) and error.__cause__ else ""


def dated_fields(*annotations: Any) -> Iterator[str]:
    """Yield a text for each field of a pydantic model that must be a past or a future date.

    pydantic reads that clock in compiled code, where no profiler sees it, so this searches the
    models' schemas, at any depth.
    """
    pending: list[tuple[Any, str, str]] = []  # nodes of schemas, each with its model and field
    for model in filter(is_model, types_in(*annotations)):
        with suppress(TypeError, RuntimeError):  # ``BaseModel`` itself, or not fully defined
            pending.append((dict(model.__pydantic_core_schema__), model.__name__, "root"))
    seen = set()
    for node, model_name, field_name in pending:  # the list grows
        if not isinstance(node, dict | list | tuple) or id(node) in seen:
            continue
        seen.add(id(node))
        entries = node if isinstance(node, dict) else dict(enumerate(node))
        # ``now_op`` is pydantic's key for that constraint, and holds "past" or "future".
        if entries.get("type") in ("date", "datetime") and "now_op" in entries:
            yield f"{model_name}.{field_name} must be in the {entries['now_op']}"
        # Pass down the names of the innermost model and field, for the text.
        model_name = getattr(entries.get("cls"), "__name__", model_name)
        for key, child in entries.items():
            is_field = isinstance(child, dict) and str(child.get("type")).endswith("-field")
            pending.append((child, model_name, child.get("name", key) if is_field else field_name))


class ObservedDecoder:
    """Verifies the records of one attribute, and observes the first chunk of its first snapshots.

    That finds a validator which no call runs, because the method assigns to the field.
    """

    def __init__(self, owner: type, attribute: str) -> None:
        self._owner = owner
        self._name = f"{owner.__name__}.{attribute}"
        self._observations_left = MAX_OBSERVED_SNAPSHOTS
        self.observes_next_chunk = False
        """Whether the next chunk is the first of a snapshot, and may hold records to observe."""

    def __call__(self, data: bytes, annotation: Any) -> Any:
        """Decode a chunk of a snapshot, and warn if a validator reads a clock while doing so.

        Profiling is slow, so only the first chunk of a limited number of snapshots is observed.
        """
        should_observe = self.observes_next_chunk and self._observations_left > 0
        self.observes_next_chunk = False
        # Do not displace another profiler, nor exceed the process's limit of observations.
        if not should_observe or sys.getprofile() is not None or not may_observe():
            return decode_as(data, annotation)
        self._observations_left -= 1
        detector = CallDetector(self._owner, LIMIT_SECONDS)
        try:
            return detector.run(decode_as, data, annotation)
        finally:
            for call in detector.calls:
                # Clocks such as ``perf_counter`` only measure durations, and are harmless.
                if call.kind is Forbidden.CLOCK and not call.called.startswith(STOPWATCHES):
                    self._observations_left = 0  # warn only once
                    logger.warning(CLOCK_WARNING, self._name, f"{call.called} at {call.where}")
                    break

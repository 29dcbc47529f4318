"""Compares the values that a method receives, and finds functions whose results vary."""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from clusterconsensus.codec.containers import COLLECTIONS, option_of
from clusterconsensus.codec.models import encode_field
from clusterconsensus.codec.nesting import SETS, SIMPLE
from clusterconsensus.codec.records import is_model, is_record
from clusterconsensus.machine.protection.forbidden_calls import CallDetector, Forbidden, may_observe
from clusterconsensus.machine.snapshots.corrections import Path, children

MAX_SAMPLES = 16
"""A difference that is due to chance survives each sample with a probability of at most 1/4."""

OBSERVATION_GROWTH = 1.01
"""Of 100 uses of a function, all are observed; of a million, 1,000; and of a billion, 1,700."""


def attributes(record: Any) -> dict[str, Any]:
    """Return the fields of a record by name, and its other attributes that hold simple values."""
    if is_model(type(record)):  # reading a deprecated field would warn
        fields: dict[str, Any] = vars(record) | (record.model_extra or {})
        others = record.__pydantic_private__ or {}
    else:
        fields = dict(children(record))
        others = getattr(record, "__dict__", {})
    return fields | {name: value for name, value in others.items() if type(value) in SIMPLE}


def parts(value: object) -> list[Any]:
    """Return the attributes of a record, the keys and values of a dict, or a sequence's items."""
    kind: type = type(value)
    if is_record(kind):
        return list(attributes(value).values())
    return [part for _, part in children(value)]


def has_option(value: object) -> bool:
    """Return whether a value holds a ``maxlen`` or a dict's factory, which plain data loses."""
    return option_of(value) is not None or any(map(has_option, parts(value)))


def stays_omitted(value: object) -> bool:
    """Return whether a default holds a collection that must not be added to a call's data."""
    # 0.7.0 accepts a collection only as an omitted field.
    return has_option(value) or (type(value) in COLLECTIONS and not value)


def is_same(one: object, other: object) -> bool:
    """Return whether a method could not tell two values apart."""
    return one is other or _form(one) == _form(other)


def is_close(one: object, other: object) -> bool:
    """Return whether two values are equal as plain data, as 1 and 1.0 are."""
    with suppress(RecursionError):
        if is_same(one, other):
            return True
    first = encode_value(one)
    second = encode_value(other)
    return first == second or msgspec.msgpack.decode(first) == msgspec.msgpack.decode(second)


def encode_value(value: object) -> bytes:
    """Encode any value that a record holds, or raise ``TypeError`` or ``ValueError``."""
    if not isinstance(value, Iterator):  # which may never end
        with suppress(ImportError):  # only pydantic could encode it
            return encode_field(value)
    raise TypeError(f"a {type(value).__name__} cannot be encoded")


def _form(value: Any) -> tuple[object, ...]:
    """Return the types and the contents of a value, in a form that ``==`` can compare."""
    kind: Any = type(value)
    if kind in SIMPLE:
        is_nan = value != value
        return kind, None if is_nan else value
    if isinstance(value, SETS):
        return kind, sorted(repr(_form(part)) for part in value)
    if inner := parts(value):
        # A partial update relies on the plain defaults of a model staying unset.
        fields = kind.model_fields if is_model(kind) else {}
        plain = [name for name, each in fields.items() if each.default_factory is None]
        return kind, [*map(_form, inner)], [name in value.model_fields_set for name in plain]
    if hasattr(value, "get_secret_value"):
        return kind, value.get_secret_value()
    # The default ``repr`` holds an address, which differs between equivalent objects.
    return kind, None if kind.__repr__ is object.__repr__ else repr(value)


def varies(compute: Callable[[], object], subject: Hashable) -> bool:
    """Return whether a function can have another result on another member, or at a replay.

    Arguments:
        subject: The field, record type or method whose code the function runs.
    """
    with suppress(Exception):  # a factory may need arguments
        return _clock_use_of(subject).applies_to(compute) or not is_same(compute(), compute())
    return False


def deviates(
    candidates: Iterator[object], sample: object, compute: Callable[[], object], subject: Hashable
) -> bool:
    """Return whether candidates fail, or all change a part that the results of ``compute`` share.

    A part that also differs between two results of ``compute``, such as a random id, is ignored.

    Arguments:
        candidates: Endless results of another way to compute the value.
        sample: A result of ``compute`` that precedes the candidates, so that the tick of a clock
            also shows in later results.
        subject: As for ``varies``.
    """
    try:
        paths = set(_differing_paths(sample, next(candidates)))
        for count in range(MAX_SAMPLES):
            if paths:
                paths.difference_update(_differing_paths(sample, compute()))
            if not paths:
                return False
            if count == 0 and not varies(compute, subject):
                return True  # further samples would show the same
            paths.intersection_update(_differing_paths(sample, next(candidates)))
    except Exception as error:  # validators may raise anything
        return not isinstance(error, RecursionError)  # records in a cycle cannot be compared
    return bool(paths)


def _differing_paths(one: object, other: object, path: Path = ()) -> Iterator[Path]:
    """Yield the position of each difference between two values, as indexes into ``parts``."""
    if type(one) in SIMPLE and type(other) in SIMPLE and one == other:
        return
    first = parts(one)
    second = parts(other)
    if first and len(first) == len(second):
        for index, part in enumerate(first):
            yield from _differing_paths(part, second[index], (*path, index))
        return
    with suppress(TypeError, ValueError):  # not encodable
        if is_close(one, other):
            return
    yield path


class _ClockUse:
    """The use of a clock or chance by one subject. Equal results do not rule out a date.

    Observations are finite, so they become ever rarer. In between, any earlier finding applies.
    """

    def __init__(self) -> None:
        self._uses = 0
        self._next_observed_use = 0.0
        self._was_found = False

    def applies_to(self, compute: Callable[[], object]) -> bool:
        """Return whether a function of the subject uses a clock or chance.

        It counts this use. If an observation is due, it runs ``compute`` under a profiler and
        remembers the finding. Otherwise it returns whether any earlier observation had one.
        """
        self._uses += 1
        if self._uses < self._next_observed_use or not may_observe():
            return self._was_found
        self._next_observed_use = self._uses * OBSERVATION_GROWTH
        detector = CallDetector()
        if sys.getprofile() is None:
            detector.run(lambda: compute())  # it sees a C function only if Python code calls that
        else:
            with ThreadPoolExecutor(1) as pool:  # this thread's profiler must keep running
                pool.submit(lambda: detector.run(lambda: compute())).result()
        is_found = any(each.kind in (Forbidden.CLOCK, Forbidden.CHANCE) for each in detector.calls)
        self._was_found |= is_found
        return is_found


@lru_cache(maxsize=1024)
def _clock_use_of(subject: Hashable) -> _ClockUse:
    """Return the one ``_ClockUse`` of a field, record type or method, which the cache keeps."""
    return _ClockUse()

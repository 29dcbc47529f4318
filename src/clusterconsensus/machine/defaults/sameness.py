"""Compares the values that a method receives, and finds functions whose results vary.

A member adds computed defaults to a call before it logs the call. These functions check that the
method still receives the same arguments, and that every member would compute the same ones.

An *option* is a deque's ``maxlen`` or a defaultdict's factory. To *observe* a function is to run it
under a profiler, which finds its calls of clocks and random numbers.
"""

import sys
from collections.abc import Callable, Hashable, Iterator
from concurrent import futures  # an exit handler cannot import its thread pool
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from clusterconsensus.codec.containers import option_of
from clusterconsensus.codec.kinds import COLLECTIONS, SETS, SIMPLE, Shape, kind_of
from clusterconsensus.codec.models import encode_field
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.protection.forbidden_calls import CallDetector, Forbidden, may_observe
from clusterconsensus.machine.snapshots.corrections import Path, children

MAX_SAMPLES = 16
"""A difference that is due to chance survives each sample with a probability of at most 1/4."""

OBSERVATION_GROWTH = 1.01
"""Of 100 uses of a function, all are observed; of a million, 1,000; and of a billion, 1,700."""


def attribute_values(record: Any) -> dict[str, Any]:
    """Return the values by which two records are compared, by attribute name.

    These are the fields, and those other attributes that hold simple values such as numbers. The
    latter matter because ``__post_init__`` or a validator may set a flag that a method then reads.
    """
    if is_model(type(record)):  # reading a deprecated field would warn
        fields: dict[str, Any] = vars(record) | (record.model_extra or {})
        others = record.__pydantic_private__ or {}
    else:
        fields = dict(children(record))
        others = getattr(record, "__dict__", {})
    return fields | {name: value for name, value in others.items() if type(value) in SIMPLE}


def inner_values(value: object) -> list[Any]:
    """Return the attributes of a record, the keys and values of a dict, or a sequence's items."""
    kind = kind_of(type(value))
    if kind.shape is Shape.RECORD:
        return list(attribute_values(value).values())
    return [] if kind.shape is Shape.SET else list(kind.parts(value))  # a set has no order


def has_option(value: object) -> bool:
    """Return whether a value holds a ``maxlen`` or a dict's factory, which plain data loses."""
    return option_of(value) is not None or any(map(has_option, inner_values(value)))


def stays_omitted(value: object) -> bool:
    """Return whether a default holds a collection that must not be added to a call's data.

    Encoding would lose a collection's option. An empty deque, Counter, OrderedDict or defaultdict
    also stays out, because all members must log the same defaults for a call.
    """
    return has_option(value) or (type(value) in COLLECTIONS and not value)


def is_strictly_equal(one: object, other: object) -> bool:
    """Return whether two values have the same types and contents, so 1 differs from 1.0."""
    return one is other or _comparable_form(one) == _comparable_form(other)


def is_loosely_equal(one: object, other: object) -> bool:
    """Return whether two values are equal as plain data, as 1 and 1.0 are."""
    # Try the exact comparison first, which also works for values that cannot be encoded.
    with suppress(RecursionError):
        if is_strictly_equal(one, other):
            return True
    first = encode_value(one)
    second = encode_value(other)
    return first == second or msgspec.msgpack.decode(first) == msgspec.msgpack.decode(second)


def encode_value(value: object) -> bytes:
    """Encode any value that a record holds, or raise ``TypeError`` or ``ValueError``."""
    if not isinstance(value, Iterator):  # encoding an endless iterator would never return
        with suppress(ImportError):  # the value needs pydantic, which is not installed
            return encode_field(value)
    raise TypeError(f"a {type(value).__name__} cannot be encoded")


def _comparable_form(value: Any) -> tuple[object, ...]:
    """Return the types and the contents of a value, in a form that ``==`` can compare."""
    kind: Any = type(value)
    if kind in SIMPLE:
        is_nan = value != value  # NaN would differ from itself
        return kind, None if is_nan else value
    if isinstance(value, SETS):
        return kind, sorted(repr(_comparable_form(part)) for part in value)
    if contents := inner_values(value):
        # Two pydantic models also differ if other fields were set explicitly, because a partial
        # update depends on that. Ignore this for fields with a default factory: a member may fill
        # those in before it logs a call, which makes them look explicitly set.
        fields = kind.model_fields if is_model(kind) else {}
        without_factory = [name for name, each in fields.items() if each.default_factory is None]
        content_forms = [*map(_comparable_form, contents)]
        was_given = [name in value.model_fields_set for name in without_factory]
        return kind, content_forms, was_given
    if hasattr(value, "get_secret_value"):  # the ``repr`` of a pydantic secret hides its value
        return kind, value.get_secret_value()
    # The default ``repr`` holds an address, which differs between equivalent objects.
    return kind, None if kind.__repr__ is object.__repr__ else repr(value)


def varies(compute: Callable[[], object], subject: Hashable) -> bool:
    """Return whether a function can have another result on another member, or at a replay.

    It can if it uses a clock or random numbers, or if two of its results differ. This runs
    ``compute`` up to three times, and returns False if that raises.

    Arguments:
        subject: The field, record type or method whose code the function runs.
    """
    with suppress(Exception):  # a factory may need arguments
        return _clock_use_of(subject).detect_in(compute) or not is_strictly_equal(
            compute(), compute()
        )
    return False


def deviates(
    candidates: Iterator[object], sample: object, compute: Callable[[], object], subject: Hashable
) -> bool:
    """Return whether another way to compute a value gives other results than ``compute`` does.

    For example, ``compute`` converts a call's arguments as they were sent, and ``candidates`` are
    those arguments with their defaults filled in.

    One comparison is not enough, because a value may hold a random id or the time. So the parts in
    which a candidate differs from ``sample`` are only suspects. A suspect is cleared if it also
    differs in a new result of ``compute``, or if a later candidate agrees with the sample there.
    The result is True if a suspect remains.

    An exception counts as a deviation, unless it is a ``RecursionError``.

    Arguments:
        candidates: Endless results of another way to compute the value.
        sample: A result of ``compute``. It must be older than the candidates, so that a clock tick
            which changes a candidate also changes the further results of ``compute``.
        subject: The field, record type or method whose code ``compute`` runs.
    """
    try:
        # The positions of the parts in which all candidates so far differ from the sample.
        suspect_paths = set(_differing_paths(sample, next(candidates)))
        for sample_number in range(MAX_SAMPLES):
            if suspect_paths:
                # A part that also differs between results of ``compute`` is only random.
                suspect_paths.difference_update(_differing_paths(sample, compute()))
            if not suspect_paths:
                return False
            # Test only once whether ``compute`` varies at all, because that runs it several times.
            if sample_number == 0 and not varies(compute, subject):
                return True  # ``compute`` is deterministic, so more samples would show the same
            suspect_paths.intersection_update(_differing_paths(sample, next(candidates)))
    except Exception as error:  # validators may raise anything
        return not isinstance(error, RecursionError)  # records in a cycle cannot be compared
    return bool(suspect_paths)


def _differing_paths(one: object, other: object, path: Path = ()) -> Iterator[Path]:
    """Yield the path of each innermost part in which two values differ as plain data.

    A path is ``path`` plus one index for each level of nested fields, keys, values or items.
    """
    if type(one) in SIMPLE and type(other) in SIMPLE and one == other:
        return
    first = inner_values(one)
    second = inner_values(other)
    if first and len(first) == len(second):
        for index, part in enumerate(first):
            yield from _differing_paths(part, second[index], (*path, index))
        return
    # Values without parts, or with different numbers of them, are compared as a whole.
    with suppress(TypeError, ValueError):  # not encodable
        if is_loosely_equal(one, other):
            return
    yield path


class _ClockUse:
    """A record of whether the code of one field, type or method uses a clock or random numbers.

    Comparing two results is not enough: ``date.today`` returns equal ones, but another at a replay.
    So the code is observed. A process has a limited number of observations (``may_observe``), so
    the intervals between them grow.
    """

    def __init__(self) -> None:
        self._call_count = 0
        """The number of calls of ``detect_in`` so far."""
        self._next_profiled_call = 0.0
        """The value of ``_call_count`` from which the next observation is due."""
        self._was_found = False
        """Whether any observation has found a clock or random numbers. It is never reset."""

    def detect_in(self, compute: Callable[[], object]) -> bool:
        """Return whether ``compute`` uses a clock or random numbers.

        Finding out takes a run under a profiler. A process can switch the profiler on only a
        limited number of times. So the runs become ever rarer, and they stop when the process has
        used up its budget (``may_observe``). Without a run, the result is whether any earlier run
        has found such a use.
        """
        self._call_count += 1
        is_too_early = self._call_count < self._next_profiled_call
        if is_too_early or not may_observe():
            return self._was_found
        self._next_profiled_call = self._call_count * OBSERVATION_GROWTH
        detector = CallDetector()
        # ``compute`` may be a C function, which the profiler sees only if Python code calls it.
        if sys.getprofile() is None:
            detector.run(lambda: compute())
        else:
            # This thread's own profiler must keep running, so use another thread.
            with futures.ThreadPoolExecutor(1) as pool:
                pool.submit(lambda: detector.run(lambda: compute())).result()
        is_found = any(each.kind in (Forbidden.CLOCK, Forbidden.CHANCE) for each in detector.calls)
        self._was_found |= is_found
        return is_found


@lru_cache(maxsize=1024)
def _clock_use_of(subject: Hashable) -> _ClockUse:
    """Return the one ``_ClockUse`` of a field, record type or method, which the cache keeps."""
    return _ClockUse()

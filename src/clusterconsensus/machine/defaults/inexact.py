"""Describes the defaults that are not logged in full: factories, and collections with options.

Members compare these descriptions with each other's and with those in the log to notice a change,
so they must stay the same.

An *option* is a setting of a collection that its encoding lacks: the ``maxlen`` of a deque, or the
factory of a defaultdict.
"""

import builtins
from collections.abc import Collection, Iterator
from contextlib import suppress
from inspect import iscode
from types import LambdaType
from typing import get_origin

import msgspec

from clusterconsensus.codec.containers import option_of
from clusterconsensus.codec.kinds import COLLECTIONS, SIMPLE
from clusterconsensus.codec.models import convert
from clusterconsensus.codec.records import is_record, values_of
from clusterconsensus.machine.defaults.sameness import (
    encode_value,
    inner_values,
    is_strictly_equal,
    stays_omitted,
)
from clusterconsensus.machine.fields import NO_DEFAULT, Field

Option = tuple[str, int | bytes]
"""The key of a nested field or "", and a ``maxlen`` or the encoded result of a dict's factory."""

_PLAIN_TYPES = (*SIMPLE, list, dict, set, frozenset, tuple, *COLLECTIONS)
"""Logged defaults depend on this list, so it must not grow with the supported containers."""

_decode = msgspec.msgpack.Decoder().decode


def is_safe_to_call(factory: object) -> bool:
    """Return whether a default factory seems free of side effects, so that it may be sampled.

    That holds for a scalar or collection type, also as ``list[str]`` or in a ``partial``; for a
    function that mentions ``defaultdict``; and for one that only names such types or their
    instances, as ``lambda: list(ALL)`` does. It does not hold for ``lambda: next(counter)``.

    These rules are a heuristic. They must not change, because members compare the sampled values
    with those in the log.
    """
    if not isinstance(factory, LambdaType):  # the type of all Python functions, also with ``def``
        return (get_origin(factory) or getattr(factory, "func", factory)) in _PLAIN_TYPES
    code = factory.__code__
    if "defaultdict" in code.co_names:
        return True
    # Unlike a lambda, a ``def`` may assign to the globals that it names.
    may_assign = code.co_names and factory.__name__ != "<lambda>"
    # Closures, parameters and nested functions can reach objects that ``co_names`` does not list.
    may_hide_code = code.co_freevars or code.co_argcount or any(map(iscode, code.co_consts))
    if may_assign or may_hide_code:
        return False
    scope = vars(builtins) | factory.__globals__
    # Each name must stand for a plain type, or for an instance of one. An unknown name gives
    # ``...``, which is neither.
    used = [scope.get(name, ...) for name in code.co_names]
    return all((each if type(each) is type else type(each)) in _PLAIN_TYPES for each in used)


def cannot_be_given(field: Field, value: object) -> bool:
    """Return whether a default would change if a call passed it, as 1 does in a ``float``."""
    with suppress(msgspec.ValidationError):
        plain = _decode(encode_value(value))
        return stays_omitted(value) or not is_strictly_equal(
            convert(plain, field.annotation), value
        )
    return True


def options_in(value: object, key: str = "") -> Iterator[Option]:
    """Yield each deque's ``maxlen`` and each defaultdict's factory in a value, at any depth.

    Each option comes with the key of the innermost field that holds it, or "" outside any record.
    So ``deque(maxlen=3)`` yields ``("", 3)``. A factory is described by its encoded result, or by
    ``NO_DEFAULT`` if it is not safe to call.
    """
    option = option_of(value)
    if is_safe_to_call(option):
        yield key, encode_value(option())
    elif option is not None:
        yield key, NO_DEFAULT if callable(option) else option
    kind: type = type(value)
    if is_record(kind):
        for name, part in values_of(value).items():
            yield from options_in(part, name)
    else:
        for part in inner_values(value):
            yield from options_in(part, key)


def are_same_options(old: Collection[Option], new: Collection[Option], keys: set[str]) -> bool:
    """Return whether two versions of a default agree in their ``maxlen`` values and factories.

    Each *option* is a pair: a field's key, and either a deque's ``maxlen`` (an int) or the encoded
    result of a defaultdict's factory (bytes). Only the fields in ``keys`` are compared. Factories
    are compared in order, and a result that is missing or unknown (empty) in either version counts
    as unchanged.
    """

    def factory_results(options: Collection[Option]) -> list[bytes]:
        """Return the encoded results of the dicts' factories."""
        return [each for key, each in options if key in keys and isinstance(each, bytes)]

    def max_lengths(options: Collection[Option]) -> list[int]:
        """Return the ``maxlen`` of each deque that has one."""
        return [each for key, each in options if key in keys and isinstance(each, int)]

    for before, now in zip(factory_results(old), factory_results(new), strict=False):
        if before and now and _decode(before) != _decode(now):
            return False
    return max_lengths(old) == max_lengths(new)

"""Refuses a JSON number that would reach a ``Decimal`` rounded, because it is decoded as a float.

A ``float`` still accepts such a number, since some JSON writers print 0.1 with 17 digits.
"""

import re
from collections.abc import Iterator
from decimal import Decimal
from functools import lru_cache
from typing import Any

from clusterconsensus.codec.part_types import annotated_parts, forms_in, forms_of
from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.machine.base import Machine, method_of
from clusterconsensus.machine.methods.method import Method
from clusterconsensus.util.floats import is_rounded

_LONG_NUMBERS = re.compile(
    rb'"(?:[^"\\]++|\\.)*+"|(-?\d[\d.]{15,}+(?:[eE][-+]?\d++)?|-?[\d.]++[eE]-\d{3,})'
)
"""Skips strings, and captures the numbers with more digits or a lower exponent than floats keep."""


def check_numbers(machine: Machine, calls: list[Any], json: bytes) -> None:
    """Raise ``InvalidChangeError`` if one of the calls in a JSON text has such a number."""
    places: dict[float, tuple[Method, str]] = {}
    for call in calls:
        method = _method_of(machine, call)
        if method is None or not (names := _decimal_parameters(method)):
            continue
        arguments = _arguments(method, *call[1:])
        for name in names:
            for number in _floats_for_decimals(arguments.get(name), method.annotations[name]):
                places.setdefault(number, (method, name))
    if not places:
        return
    for found in dict.fromkeys(filter(None, _LONG_NUMBERS.findall(json))):
        if float(found) in places and _is_float(text := found.decode()) and is_rounded(text):
            method, name = places[float(found)]
            raise InvalidChangeError(
                f"invalid call of {method.function.__qualname__}: the number {text:.80} for a "
                f"Decimal in argument {name!r} would be rounded to {float(found)!r}: send it as a "
                f'string, "{text:.80}"'
            )


@lru_cache(maxsize=1024)
def _decimal_parameters(method: Method) -> list[str]:
    return [name for name, annotation in method.annotations.items() if _has_decimals(annotation)]


def _has_decimals(annotation: Any) -> bool:
    try:
        return _cached_has_decimals(annotation)
    except TypeError:  # a mark of ``Annotated`` may be unhashable
        return _cached_has_decimals.__wrapped__(annotation)


@lru_cache(maxsize=1024)
def _cached_has_decimals(annotation: Any) -> bool:
    return any(form.cls is Decimal for form in forms_in(annotation))


def _is_float(number: str) -> bool:
    return not number.removeprefix("-").isdigit()


def _method_of(machine: Machine, call: object) -> Method | None:
    """Return the method of a call, or None for an invalid call, which is refused later."""
    match call:
        case [str(name), list(), dict()]:
            try:
                return method_of(type(machine), name)
            except InvalidChangeError:
                pass
    return None


def _arguments(method: Method, args: list[Any], named: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments by parameter, or none for an invalid call."""
    try:
        return method.python_signature.bind(None, *args, **named).arguments
    except TypeError:
        return {}


def _floats_for_decimals(plain: object, annotation: Any) -> Iterator[float]:
    """Yield the floats in plain data that its annotation makes a ``Decimal``."""
    pending = [([plain], annotation)]
    for values, declared in pending:  # the list grows
        pending += annotated_parts(values, declared, _has_decimals)
        if {Decimal, float} & {form.cls for form in forms_of(declared)} == {Decimal}:
            yield from (each for each in values if type(each) is float)

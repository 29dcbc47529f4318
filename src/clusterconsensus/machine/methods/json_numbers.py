"""Refuses a JSON number that would reach a ``Decimal`` rounded, because it is decoded as a float.

A ``float`` still accepts such a number, since some JSON writers print 0.1 with 17 digits.
"""

import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from clusterconsensus.codec.part_types import annotated_parts, forms_of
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
    rounded = None
    for call in calls:
        method = _method_of(machine, call)
        if method is None or not method.takes_decimals:
            continue
        if rounded is None:
            numbers = map(bytes.decode, filter(None, set(_LONG_NUMBERS.findall(json))))
            rounded = {
                float(each): each for each in numbers if _is_float(each) and is_rounded(each)
            }
        if not rounded:
            return
        for name, plain in _arguments(method, *call[1:]).items():
            for number in _floats_for_decimals(plain, method.annotations.get(name)):
                if text := rounded.get(number):
                    raise InvalidChangeError(
                        f"invalid call of {method.function.__qualname__}: the number {text:.80} "
                        f"for a Decimal in argument {name!r} would be rounded to {number!r}: send "
                        f'it as a string, "{text:.80}"'
                    )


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
        pending += annotated_parts(values, declared)
        if {Decimal, float} & {form.cls for form in forms_of(declared)} == {Decimal}:
            yield from (each for each in values if type(each) is float)

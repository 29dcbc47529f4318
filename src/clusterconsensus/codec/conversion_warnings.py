"""Warns when a value is decoded as a different type than it was encoded from."""

import logging
from collections.abc import Callable, Collection
from datetime import datetime
from enum import Enum
from typing import Any

from clusterconsensus.codec.kinds import BINARY, SEQUENCES, SETS, SIMPLE, TEXTS
from clusterconsensus.codec.nesting import kinds_in

logger = logging.getLogger("clusterconsensus.codec")

MAX_DATETIME_CHECKS = 100
"""The number of values to inspect whose ``datetime`` survives decoding. A later one may lack a time
zone and arrive as text.
"""


class ConversionWarnings:
    """Logs each type that a decoder converts to another, once.

    Arguments:
        decode: The decoder.
        template: The log format; receives the type's name and its replacement.
    """

    def __init__(self, decode: Callable[[bytes], Any], template: str) -> None:
        self._decode = decode
        self._template = template
        self._seen: set[type[Any]] = set()
        self._checks_left = MAX_DATETIME_CHECKS

    def check(self, kinds: Collection[type[Any]], data: bytes) -> None:
        """Inspect the encoding of a value that contained these types (``kinds_in``)."""
        new = set(kinds).difference(self._seen)
        if not new:
            return
        self._seen |= new
        try:
            arrived = kinds_in(self._decode(data))
        except Exception:
            return  # the caller that decodes it gets the error
        if datetime in new & arrived and self._checks_left:
            self._checks_left -= 1
            self._seen.discard(datetime)
        for kind in sorted(new - arrived, key=lambda kind: kind.__name__):
            decoded_as = _describe_decoded(kind)
            if decoded_as:
                logger.warning(self._template, kind.__name__, decoded_as)


def _describe_decoded(kind: type[Any]) -> str:
    """Describe the result of decoding a type without an annotation; empty if it is equivalent."""
    if issubclass(kind, (*SIMPLE, *BINARY, dict)):
        return ""
    if issubclass(kind, (*SEQUENCES, *SETS)):
        return "a list"
    if issubclass(kind, (datetime, *TEXTS)):
        return "text"
    return "its value" if issubclass(kind, Enum) else "a dict"

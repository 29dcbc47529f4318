"""Says at once that something arrives as another type than it was given."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from datetime import datetime
from enum import Enum
from typing import Any

from clusterconsensus.codec.nesting import SETS, SIMPLE, TEXTS, kinds_in

logger = logging.getLogger("clusterconsensus.codec")

LOOKS = 100
"""So many values with a ``datetime`` that arrives as it was are looked at: the next one may have no
time zone, and arrive as text."""


class Conversions:
    """Logs what a decoder makes another type of, once for each type.

    Arguments:
        decode: The decoder.
        sentence: Begins the line; gets the type's name and what arrives instead.
    """

    def __init__(self, decode: Callable[[bytes], Any], sentence: str) -> None:
        self._decode = decode
        self._sentence = sentence
        self._seen: set[type[Any]] = set()
        self._looks = LOOKS

    def look(self, kinds: Collection[type[Any]], data: bytes) -> None:
        """Look at something encoded that was made of these types (``kinds_in``)."""
        new = set(kinds).difference(self._seen)
        if not new:
            return
        self._seen |= new
        try:
            arrived = kinds_in(self._decode(data))
        except Exception:
            return  # whoever needs it decoded hears why
        if datetime in new & arrived and self._looks:
            self._looks -= 1
            self._seen.discard(datetime)
        for kind in sorted(new - arrived, key=lambda kind: kind.__name__):
            plainer = _plainer(kind)
            if plainer:
                logger.warning(self._sentence, kind.__name__, plainer)


def _plainer(kind: type[Any]) -> str:
    """What is left of a type without a type to decode to; empty if it is as good as the same."""
    if issubclass(kind, (*SIMPLE, dict, bytearray, memoryview)):
        return ""
    if issubclass(kind, (list, tuple, *SETS)):
        return "a list"
    if issubclass(kind, (datetime, *TEXTS)):
        return "text"
    return "its value" if issubclass(kind, Enum) else "a dict"

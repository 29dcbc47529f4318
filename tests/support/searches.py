"""Limits for open-ended search tests, which have the marker ``search``.

``make test`` runs a fixed subset of each that covers every kind of case. ``make search`` runs only
these tests, in full; for combinations, it runs those that ``make test`` omits. It also runs the
tests with the marker ``slow``, as ``make slow`` does.
"""

import os
import zlib
from collections.abc import Collection, Iterable

IS_FULL = os.environ.get("SEARCH") == "full"


def how_many(part: int, full: int, variable: str = "") -> int:
    """Return the reduced or the full count, unless an environment variable overrides it."""
    return int(os.environ.get(variable) or (full if IS_FULL else part))


def combined[AnyT](every: Iterable[AnyT], part: Collection[AnyT]) -> list[AnyT]:
    """Return a subset of combinations that covers each value; in ``make search``, return the
    rest."""
    return [one for one in every if (one in part) is not IS_FULL]


def sample(names: Iterable[str], count: int) -> list[str]:
    """Return a fixed selection of names, which follows no pattern of their order."""
    return sorted(names, key=lambda name: zlib.crc32(name.encode()))[:count]

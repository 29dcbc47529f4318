"""Reads one entry of ``CACHES``, and collects its invalid, ignored and misleading settings.

A problem that leaves the cache usable is only a warning, because an error stops ``migrate`` and
the worker. No message quotes ``LOCATION``, which may hold a password.
"""

import math
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from django.core import checks

from clusterconsensus.util.units import is_ambiguous, parse_whole_number, separator_hint

DEFAULT_OPTIONS = {"STORE": None, "MAX_ENTRIES": 100_000, "MAX_BYTES": 2**27, "CULL_FREQUENCY": 3}

_DEFAULTS = DEFAULT_OPTIONS | {"TIMEOUT": 300}
_LIMITS = {"MAX_ENTRIES": "max_entries", "MAX_BYTES": "max_bytes", "CULL_FREQUENCY": "cull"}
_KEYS = ["BACKEND", "LOCATION", "OPTIONS", "TIMEOUT", "KEY_PREFIX", "KEY_FUNCTION", "VERSION"]
_OLD_KEYS = ["timeout", "max_entries", "cull_frequency"]
"""Django still reads these, and prefers them."""

_UNLIMITED = 2**31 - 1
_SERVER = re.compile(r"://|@|:\d{4,5}\b")
"""Matches the addresses of Redis and Memcached."""
_PASSWORD = re.compile(r"://[^/:?]*:(?!\d+\?)[^/]+@|[?&](ssl_)?password=[^&]")
"""Matches the places for a password in a Redis URL. A port before a query is no password."""


class CacheSettings:
    """The values that a cache uses. ``problems`` has the messages for ``manage.py check``.

    If the cache is unusable, ``name`` is None and the first problem says why.
    """

    def __init__(self, location: object, params: Mapping[str, Any]) -> None:
        options: dict[str, Any] = DEFAULT_OPTIONS | params.get("OPTIONS", {})
        self.problems: list[checks.CheckMessage] = []
        self.store: str | None = options["STORE"]
        """The dotted path of the store, or None for the default store."""
        self.name = self._read_name(location)
        self._check_keys(params, options)

        given = options | {"TIMEOUT": params.get("TIMEOUT", _DEFAULTS["TIMEOUT"])}
        for key in _OLD_KEYS:  # as in Django, the old lower-case spelling takes precedence
            if key in params:
                given[key.upper()] = params[key]
        self.timeout = self._read_number("TIMEOUT", given["TIMEOUT"])
        """The default lifetime of an entry in seconds, or None if entries do not expire."""
        self.limits = {
            argument: self._read_limit(key, given[key]) for key, argument in _LIMITS.items()
        }
        """The keyword arguments for ``store.cache``."""

    def _read_name(self, location: object) -> str | bytes | None:
        """Return ``LOCATION`` as the name of the cache, or None if it is invalid."""
        if not isinstance(location, str | bytes):
            text = f"LOCATION must be a name such as 'sessions', got a {type(location).__name__}"
            self.problems.append(checks.Error(text, id="clusterconsensus.E001"))
            return None
        name = location.decode(errors="replace") if isinstance(location, bytes) else location
        if _PASSWORD.search(name):
            text = (
                "LOCATION must not contain a password: it only names this cache, and backups "
                "contain that name; use a name such as 'sessions', which starts an empty cache"
            )
            self.problems.append(checks.Error(text, id="clusterconsensus.E004"))
            return None
        if _SERVER.search(name):
            self._warn(
                "W001",
                "LOCATION is a server's address, but only names this cache, and backups contain "
                "that name; another name, such as 'sessions', starts an empty cache",
            )
        return location

    def _check_keys(self, params: Mapping[str, object], options: Mapping[str, object]) -> None:
        """Report unknown keys. One in ``OPTIONS`` makes the cache unusable."""
        unknown = sorted(options.keys() - DEFAULT_OPTIONS.keys())
        if unknown:
            text = f"unknown cache OPTIONS {unknown}; the options are {list(DEFAULT_OPTIONS)}"
            self.problems.insert(0, checks.Error(text, id="clusterconsensus.E003"))
            self.name = None
        for key in sorted(params.keys() - {*_KEYS, *_OLD_KEYS}):
            text = f"{key!r} is ignored; limits belong in OPTIONS, and the keys are {_KEYS}"
            self._warn("W002", text)

    def _read_limit(self, key: str, value: object) -> int:
        """Return an option as an argument of ``store.cache``."""
        if isinstance(value, str):
            with suppress(ValueError):
                value = parse_whole_number(value)
        # In Django, a full cache evicts 1/CULL_FREQUENCY of its entries, and 0 means all of them.
        if key == "CULL_FREQUENCY" and value == 0:
            return 1
        limit = self._read_number(key, value)
        return _UNLIMITED if limit is None else int(min(limit, _UNLIMITED))

    def _read_number(self, key: str, value: object) -> float | None:
        """Return a setting as a number, or None for no limit. An invalid one gets its default."""
        is_limit = key in _LIMITS
        hint = separator_hint(value) if is_limit and isinstance(value, str) else ""
        if not (hint and is_ambiguous(str(value))):
            with suppress(TypeError, ValueError, OverflowError):
                return _parse_number(value, minimum=1 if is_limit else -math.inf)
        expected = "at least 1" if is_limit else "seconds"
        self._warn(
            "W003",
            f"{key} must be None or a number of {expected}, got {value!r:.80}{hint}; "
            f"the default of {_DEFAULTS[key]} applies",
        )
        return _DEFAULTS[key]

    def _warn(self, code: str, text: str) -> None:
        self.problems.append(checks.Warning(text, id=f"clusterconsensus.{code}"))


def _parse_number(value: Any, *, minimum: float) -> float | None:
    """Convert a number or its text, to an ``int`` if possible. None and infinity give None."""
    if value is None:
        return None
    number = float(value)
    if number == math.inf:
        return None
    if isinstance(value, bool) or not math.isfinite(number) or number < minimum:
        raise ValueError(value)
    return int(number) if number.is_integer() else number

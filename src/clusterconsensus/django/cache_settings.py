"""Reads one entry of ``CACHES``, and finds what does not mean what it says.

Whatever a project can run with is only a warning, because an error stops ``migrate`` and the
worker. No message quotes ``LOCATION``, which may hold a password.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Mapping
from typing import Any

from django.core import checks

DEFAULT_OPTIONS = {"STORE": None, "MAX_ENTRIES": 100_000, "MAX_BYTES": 2**27, "CULL_FREQUENCY": 3}

_DEFAULTS = DEFAULT_OPTIONS | {"TIMEOUT": 300}
_LIMITS = {"MAX_ENTRIES": "max_entries", "MAX_BYTES": "max_bytes", "CULL_FREQUENCY": "cull"}
_KEYS = ["BACKEND", "LOCATION", "OPTIONS", "TIMEOUT", "KEY_PREFIX", "KEY_FUNCTION", "VERSION"]
_OLD_KEYS = ["timeout", "max_entries", "cull_frequency"]
"""Django still reads these, and prefers them."""

_UNLIMITED = 2**31 - 1
_SERVER = re.compile(r"://|@|:\d{4,5}\b")
"""Matches the addresses of Redis and Memcached."""


class CacheSettings:
    """The values that a cache uses. ``problems`` has the messages for ``manage.py check``.

    If the cache is unusable, ``name`` is None and the first problem says why.
    """

    def __init__(self, location: Any, params: Mapping[str, Any]) -> None:
        options: dict[str, Any] = DEFAULT_OPTIONS | params.get("OPTIONS", {})
        self.problems: list[Any] = []
        self.store, self.name = options["STORE"], self._name(location)
        if unknown := sorted(options.keys() - DEFAULT_OPTIONS.keys()):
            text = f"unknown cache OPTIONS {unknown}; the options are {list(DEFAULT_OPTIONS)}"
            self.problems.insert(0, checks.Error(text, id="clusterconsensus.E003"))
            self.name = None
        for key in sorted(params.keys() - {*_KEYS, *_OLD_KEYS}):
            self._warn(2, f"{key!r} is ignored; limits belong in OPTIONS, and the keys are {_KEYS}")
        given = options | {"TIMEOUT": params.get("TIMEOUT", _DEFAULTS["TIMEOUT"])}
        given |= {key.upper(): params[key] for key in _OLD_KEYS if key in params}
        self.timeout = self._number("TIMEOUT", given["TIMEOUT"])
        if given["CULL_FREQUENCY"] in (0, "0"):  # Django's way to say "all entries"
            given["CULL_FREQUENCY"] = 1
        self.limits = {
            argument: int(min(self._number(key, given[key]) or _UNLIMITED, _UNLIMITED))
            for key, argument in _LIMITS.items()
        }

    def _name(self, location: Any) -> str | bytes | None:
        if not isinstance(location, str | bytes):
            text = f"LOCATION must be a name such as 'sessions', got a {type(location).__name__}"
            self.problems.append(checks.Error(text, id="clusterconsensus.E001"))
            return None
        if _SERVER.search(str(location)):
            self._warn(
                1,
                "LOCATION is a server's address, but only names this cache, so backups contain any "
                "password in it; a name such as 'sessions' avoids that, and starts an empty cache",
            )
        return location

    def _number(self, key: str, value: Any) -> Any:
        """Return a setting as a number, or None for no limit."""
        least, kind = (1, "at least 1") if key in _LIMITS else (-math.inf, "seconds")
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            if value is None or (number := float(value)) == math.inf:
                return None
            if number >= least and not isinstance(value, bool):
                return int(number) if number == int(number) else number
        text = f"{key} must be None or a number of {kind}, got {value!r:.80}"
        self._warn(3, f"{text}; the default of {_DEFAULTS[key]} applies")
        return _DEFAULTS[key]

    def _warn(self, number: int, text: str) -> None:
        self.problems.append(checks.Warning(text, id=f"clusterconsensus.W{number:03}"))

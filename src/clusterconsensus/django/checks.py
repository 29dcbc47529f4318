"""The system check of ``CACHES`` and sessions. It reads only settings, so it starts no member."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus.django.cache_settings import CacheSettings
from clusterconsensus.django.stores import check_store

_ENGINE = "clusterconsensus.django.sessions"
_DJANGOS_ENGINE = "django.contrib.sessions.backends.cache"


def check_caches(**kwargs: object) -> list[Any]:
    """Return the problems of each alias that uses the store, and of the sessions."""
    found: list[Any] = []
    first: dict[object, tuple[str, CacheSettings]] = {}
    places: dict[str, object] = {}
    for alias in caches:
        if isinstance(own := getattr(caches[alias], "settings", None), CacheSettings):
            label, places[alias] = f"CACHES[{alias!r}]", (str(own.store), own.name)
            found += [type(each)(each.msg, obj=label, id=each.id) for each in own.problems]
            other, theirs = first.setdefault(places[alias], (label, own))
            if theirs.limits != own.limits and own.name is not None:
                text = f"it shares its LOCATION with {other}, whose different OPTIONS also apply"
                found.append(checks.Warning(text, obj=label, id="clusterconsensus.W004"))
            try:
                check_store(own.store)
            except ImproperlyConfigured as error:
                found.append(checks.Warning(str(error), obj=label, id="clusterconsensus.W006"))
    return found + [checks.Warning(text, id=id) for id, text in _session_problems(places)]


def _session_problems(places: dict[str, object]) -> Iterator[tuple[str, str]]:
    engine, alias = settings.SESSION_ENGINE, settings.SESSION_CACHE_ALIAS
    if engine == _ENGINE and alias not in settings.CACHES:
        yield "clusterconsensus.W007", f"SESSION_CACHE_ALIAS {alias!r} is not in CACHES"
    if engine not in (_ENGINE, _DJANGOS_ENGINE) or alias not in places:
        return
    if engine == _DJANGOS_ENGINE:
        yield "clusterconsensus.W008", f"SESSION_ENGINE logs users out in outages; use {_ENGINE!r}"
    if alias == "default" or list(places.values()).count(places[alias]) > 1:
        text = "clear() or a flood of other keys ends sessions; give SESSION_CACHE_ALIAS"
        yield "clusterconsensus.W009", f"{text} a cache other than 'default', with its own LOCATION"


checks.register(check_caches, checks.Tags.caches)

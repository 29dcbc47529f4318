"""The system check of ``CACHES``. It reads only settings, so it starts no member."""

from __future__ import annotations

from typing import Any

from django.core import checks
from django.core.cache import caches

from clusterconsensus.django.cache_settings import CacheSettings


def check_caches(**kwargs: object) -> list[Any]:
    """Return the problems of each alias that uses the store."""
    found: list[Any] = []
    first: dict[object, tuple[str, CacheSettings]] = {}
    for alias in caches:
        if isinstance(own := getattr(caches[alias], "settings", None), CacheSettings):
            label = f"CACHES[{alias!r}]"
            found += [type(each)(each.msg, obj=label, id=each.id) for each in own.problems]
            other, theirs = first.setdefault((str(own.store), own.name), (label, own))
            if theirs.limits != own.limits:
                text = f"it shares its LOCATION with {other}, whose different OPTIONS also apply"
                found.append(checks.Warning(text, obj=label, id="clusterconsensus.W004"))
    return found


checks.register(check_caches, checks.Tags.caches)

"""The system check of ``CACHES`` and sessions. It reads only settings, so it starts no member."""

from collections.abc import Iterator

from django.conf import settings
from django.core import checks
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from clusterconsensus.django.cache_settings import CacheSettings
from clusterconsensus.django.stores import check_store

_ENGINE = "clusterconsensus.django.sessions"
_DJANGOS_ENGINE = "django.contrib.sessions.backends.cache"


def check_caches(**kwargs: object) -> list[checks.CheckMessage]:
    """Return the problems of each alias that uses the store, and of the sessions."""
    by_alias: dict[str, CacheSettings] = {}
    for alias in caches:
        cache = getattr(caches[alias], "settings", None)
        if isinstance(cache, CacheSettings):
            by_alias[alias] = cache
    problems: list[checks.CheckMessage] = []
    for alias in by_alias:
        problems += _cache_problems(alias, by_alias)
    problems += _session_problems(by_alias)
    return problems


def _cache_problems(
    alias: str, by_alias: dict[str, CacheSettings]
) -> Iterator[checks.CheckMessage]:
    """Yield the problems of one entry of ``CACHES``, labelled with its alias."""
    cache = by_alias[alias]
    label = f"CACHES[{alias!r}]"
    for problem in cache.problems:
        message_class = type(problem)
        yield message_class(problem.msg, obj=label, id=problem.id)

    # Aliases with the same store and LOCATION are one cache, so their limits should agree.
    first = _aliases_of(cache, by_alias)[0]
    if cache.name is not None and by_alias[first].limits != cache.limits:
        text = f"it shares its LOCATION with CACHES[{first!r}], whose different OPTIONS also apply"
        yield checks.Warning(text, obj=label, id="clusterconsensus.W004")

    try:
        check_store(cache.store)
    except ImproperlyConfigured as error:
        yield checks.Warning(str(error), obj=label, id="clusterconsensus.W006")


def _session_problems(by_alias: dict[str, CacheSettings]) -> Iterator[checks.CheckMessage]:
    """Yield a warning for each setting through which users can lose their sessions."""
    engine = settings.SESSION_ENGINE
    alias = settings.SESSION_CACHE_ALIAS
    if engine == _ENGINE and alias not in settings.CACHES:
        text = f"SESSION_CACHE_ALIAS {alias!r} is not in CACHES"
        yield checks.Warning(text, id="clusterconsensus.W007")

    are_in_store = engine in (_ENGINE, _DJANGOS_ENGINE) and alias in by_alias
    if not are_in_store:
        return
    if engine == _DJANGOS_ENGINE:
        text = f"SESSION_ENGINE logs users out in outages; use {_ENGINE!r}"
        yield checks.Warning(text, id="clusterconsensus.W008")

    is_shared = alias == "default" or len(_aliases_of(by_alias[alias], by_alias)) > 1
    if is_shared:
        yield checks.Warning(
            "clear() or a flood of other keys ends sessions; give SESSION_CACHE_ALIAS "
            "a cache other than 'default', with its own LOCATION",
            id="clusterconsensus.W009",
        )


def _aliases_of(cache: CacheSettings, by_alias: dict[str, CacheSettings]) -> list[str]:
    """Return all aliases that have the store and the ``LOCATION`` of a cache."""
    return [
        alias
        for alias, other in by_alias.items()
        if str(other.store) == str(cache.store) and other.name == cache.name
    ]


checks.register(check_caches, checks.Tags.caches)

"""The store that the broker, the result backend and the schedulers share."""

from typing import Any

from clusterconsensus import sync

_store = sync.Store.from_env(lazy=True)


def get_store() -> sync.BaseStore[Any]:
    """Return the blocking store, which also works in a forked child.

    Its first request in each process reads the environment variables, and can therefore raise
    ``SettingsError``.
    """
    return _store

"""Keeps Django's tests from the real store of a project that has not added the test runner."""

from typing import Any

from clusterconsensus import sync
from clusterconsensus.sync.store import directory_of
from clusterconsensus.sync.wrapper import any_bridge_of
from clusterconsensus.testing.store import BlockingTemporaryStore
from clusterconsensus.util.store_in_tests import refuse_real_store, refuse_store_of_variables


def refuse_in_tests(store: sync.BaseStore[Any] | None) -> None:
    """Raise ``ImproperlyConfigured`` if a test would use a store that is not temporary.

    ``store`` is None for the default store, before it has been created.
    """
    if isinstance(store, BlockingTemporaryStore) or (store and any_bridge_of(store).redirection):
        return
    if isinstance(store, sync.StoreClient):
        refuse_real_store(None)
    elif isinstance(store, sync.Store):
        refuse_real_store(directory_of(store))
    else:  # it will read the variables at its first use
        refuse_store_of_variables()

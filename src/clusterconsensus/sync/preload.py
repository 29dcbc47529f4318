"""Imports the code of the store that the variables select, before its first request.

That request is a bad time for an import. It would block the event loop of all blocking objects, and
each forked worker would repeat it and keep its own copy. After an upgrade of the installation, it
would load modules of another version.
"""

from contextlib import suppress
from importlib import import_module

from clusterconsensus.util.lazy_imports import resolve_all
from clusterconsensus.util.variables import text_of


def preload_configured_store(*, is_candidate: bool = False) -> None:
    """Import a client's code, and also a member's if the variables name a directory.

    Arguments:
        is_candidate: Whether the member may run in this process, and serve other processes.
    """
    names = ["client.channel"]
    if text_of("directory"):
        names += ["store.config.from_env", "store.store"]
        if is_candidate:
            names += ["store.shared"]
    for name in names:
        with suppress(ImportError):  # a store that needs a missing extra reports that itself
            resolve_all(import_module(f"clusterconsensus.{name}"))

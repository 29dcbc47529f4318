"""Imports the code of the store that the variables select, before its first request.

That request is a bad time for an import. It would block the event loop of all blocking objects, and
each forked worker would repeat it and keep its own copy. After an upgrade of the installation, it
would load modules of another version.
"""

from contextlib import suppress
from importlib import import_module

from clusterconsensus.util.variables import text_of

CLIENT_MODULES = ("client.http",)
MEMBER_MODULES = ("config.member_options", "store.config.retention", "store.store", "store.shared")


def preload_configured_store() -> None:
    """Import a client's code, and also a member's if the variables name a directory."""
    names = CLIENT_MODULES + MEMBER_MODULES if text_of("directory") else CLIENT_MODULES
    for name in names:
        with suppress(ImportError):  # a store that needs a missing extra reports that itself
            import_module(f"clusterconsensus.{name}")

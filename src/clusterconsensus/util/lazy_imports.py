"""Looks at the application's lazy imports without running them, and runs the library's own.

A thread of the library must not run one of the application's. If the import breaks a cycle, it
needs a module that the application's thread is still importing, while that thread waits for the
library.
"""

import sys
import threading
from collections.abc import Mapping
from types import LazyImportType, ModuleType
from typing import Any


class _Thread(threading.local):
    may_import = True
    """Whether the current thread belongs to the application."""


THREAD = _Thread()


def resolve_all(*modules: ModuleType) -> None:
    """Run the lazy imports of the library's modules, before a process serves with them.

    Later, a fork or a signal handler could interrupt an import, or a deploy replace its files.
    """
    for module in modules:
        for name in dir(module):
            getattr(module, name)


def target_of(lazy: LazyImportType) -> str:
    """Return the absolute name of what a lazy import names, such as ``shop.fees.fee_of``."""
    return repr(lazy).split("'")[1]  # the object has no attribute for it


def loaded_names(namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return a module's variables, with the target of each lazy import that is loaded."""
    found = {}
    for name, value in dict(namespace).items():
        if type(value) is LazyImportType:
            value = _loaded_target(name, target_of(value))
        if type(value) is not LazyImportType and value is not _MISSING:
            found[name] = value
    return found


_MISSING = sentinel("_MISSING")


def _loaded_target(name: str, target: str) -> object:
    if target in sys.modules:
        is_package = target.startswith(f"{name}.")  # ``import shop.fees`` binds ``shop``
        return sys.modules.get(name if is_package else target, _MISSING)
    module, _, attribute = target.rpartition(".")
    return getattr(sys.modules.get(module), "__dict__", {}).get(attribute, _MISSING)

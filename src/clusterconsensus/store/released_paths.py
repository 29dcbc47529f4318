"""Keeps the import paths of earlier releases working, such as ``clusterconsensus.store.errors``.

An old path imports the same module object as the new one, so classes are identical and old pickles
load.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, cast

from clusterconsensus.util.lazy import lazy_attributes

PACKAGE = "clusterconsensus.store."

_BY_PACKAGE = {
    "model": "atomic.layout codec errors keys limits operations permissions"
    " recipes.schedule_record validation",
    "replicated": "atomic.indexes draft execution history keyspace legacy queries snapshot"
    " sorted_map",
    "member": "housekeeping inspection.inspector inspection.scans interval_tree lease_expiry pacing"
    " remote.json_results remote.service remote.watch_server staleness state watch",
    "caller": "arguments atomic.fallback background base connection keeper lag lease"
    " recipes.waiting",
    "caller.remote": "remote.batching remote.key_client remote.long_poll remote.requests"
    " remote.watch_feed remote.watches",
    "recipes": "inspection.breaking",
}

MOVED = {
    **{
        old: f"{package}.{old.rpartition('.')[2]}"
        for package, names in _BY_PACKAGE.items()
        for old in names.split()
    },
    "atomic.execution": "replicated.atomic_execution",
    "atomic.operations": "model.atomic_operations",
    "atomic.validation": "model.atomic_validation",
    "inspection.rows": ".listings",
    "model.rows": ".listings",
    "recipes.turns": "recipes.lock",
    "remote.wire": "wire",
}
"""The current name of each module by its released name, both relative to the package. A leading
dot means the package above."""

_FORMER_PACKAGES = ("atomic", "inspection", "remote")


class ReleasedPaths:
    """The finder and loader of the old names. Python asks it only for names that have no file."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a specification if ``name`` is an old name."""
        old = name.removeprefix(PACKAGE)
        if name.startswith(PACKAGE) and (old in MOVED or old in _FORMER_PACKAGES):
            return ModuleSpec(name, cast(Any, self), is_package=old in _FORMER_PACKAGES)
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module with the moved one, or make it a package of old names."""
        name = module.__name__
        if (new := MOVED.get(name.removeprefix(PACKAGE))) is not None:
            sys.modules[name] = import_module(f".{new}", __package__)
        else:
            vars(module)["__getattr__"], _ = lazy_attributes(name)

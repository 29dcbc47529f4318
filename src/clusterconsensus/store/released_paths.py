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

from clusterconsensus.lazy import lazy_attributes

PACKAGE = "clusterconsensus.store."

MOVED = {
    "arguments": "caller.arguments",
    "atomic.execution": "replicated.atomic_execution",
    "atomic.fallback": "caller.fallback",
    "atomic.indexes": "replicated.indexes",
    "atomic.layout": "model.layout",
    "atomic.operations": "model.atomic_operations",
    "atomic.validation": "model.atomic_validation",
    "background": "caller.background",
    "base": "caller.base",
    "codec": "model.codec",
    "connection": "caller.connection",
    "draft": "replicated.draft",
    "errors": "model.errors",
    "execution": "replicated.execution",
    "history": "replicated.history",
    "housekeeping": "member.housekeeping",
    "inspection.breaking": "recipes.breaking",
    "inspection.inspector": "member.inspector",
    "inspection.rows": "model.rows",
    "inspection.scans": "member.scans",
    "interval_tree": "member.interval_tree",
    "keeper": "caller.keeper",
    "keys": "model.keys",
    "keyspace": "replicated.keyspace",
    "lag": "caller.lag",
    "lease": "caller.lease",
    "lease_expiry": "member.lease_expiry",
    "legacy": "replicated.legacy",
    "limits": "model.limits",
    "operations": "model.operations",
    "pacing": "member.pacing",
    "permissions": "model.permissions",
    "queries": "replicated.queries",
    "recipes.schedule_record": "model.schedule_record",
    "recipes.turns": "recipes.lock",
    "remote.batching": "caller.remote.batching",
    "remote.json_results": "member.json_results",
    "remote.key_client": "caller.remote.key_client",
    "remote.long_poll": "caller.remote.long_poll",
    "remote.requests": "caller.remote.requests",
    "remote.service": "member.service",
    "remote.watch_feed": "caller.remote.watch_feed",
    "remote.watch_server": "member.watch_server",
    "remote.watches": "caller.remote.watches",
    "remote.wire": "wire",
    "snapshot": "replicated.snapshot",
    "sorted_map": "replicated.sorted_map",
    "staleness": "member.staleness",
    "state": "member.state",
    "validation": "model.validation",
    "watch": "member.watch",
}
"""The current name of each module by its released name, both relative to the package."""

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
            sys.modules[name] = import_module(PACKAGE + new)
        else:
            vars(module)["__getattr__"], _ = lazy_attributes(name)

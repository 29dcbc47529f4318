"""Deferred imports for packages, so that a client or a command loads only the code that it uses."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module


def lazy_attributes(
    package: str, exports: Mapping[str, Sequence[str]] | None = None, *, others: str = ""
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` of a package that imports on first access.

    Arguments:
        package: The package's name. Its submodules become accessible as attributes.
        exports: The names that the package exports from each submodule.
        others: The submodule that has the remaining names of the package's ``__all__``.
    """
    namespace = vars(sys.modules[package])
    sources = {name: module for module, names in (exports or {}).items() for name in names}

    def get(name: str) -> object:
        if name in sources or (others and name in namespace["__all__"]):
            source = import_module(f"{package}.{sources.get(name, others)}")
            namespace[name] = getattr(source, name)
            return namespace[name]
        if name.isidentifier() and not name.startswith("_"):
            try:
                return import_module(f"{package}.{name}")
            except ModuleNotFoundError as error:
                if error.name != f"{package}.{name}":
                    raise
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return get, lambda: sorted({*namespace, *sources, *namespace.get("__all__", ())})

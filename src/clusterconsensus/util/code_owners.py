"""Tells the application's code from that of libraries."""

import sys
from types import FunctionType, ModuleType
from typing import Any

LIBRARIES = sys.stdlib_module_names | {"clusterconsensus", "msgspec", "pydantic", "pydantic_core"}


def is_application_code(owner: Any) -> bool:
    """Return whether the application defined a class, function or module."""
    module = owner.__name__ if isinstance(owner, ModuleType) else owner.__module__
    return not is_library(module)


def is_library(module: object) -> bool:
    """Return whether a module's name belongs to the standard library, or to one that we use."""
    return str(module).partition(".")[0] in LIBRARIES


def package_of(owner: type) -> str:
    """Return the top-level package or module that defines a class."""
    return owner.__module__.partition(".")[0]


def is_third_party(value: Any, package: str) -> bool:
    """Return whether a value belongs to another installed package than the state.

    Such objects, for example metrics, often differ at every start.
    """
    owner = value if issubclass(type(value), type | FunctionType) else type(value)
    name = str(getattr(owner, "__module__", ""))
    return is_installed_elsewhere(name, getattr(sys.modules.get(name), "__file__", ""), package)


def is_installed_elsewhere(module: str, path: object, package: str) -> bool:
    """Return whether a module with some file belongs to another installed package."""
    return module.partition(".")[0] != package and "-packages" in str(path)

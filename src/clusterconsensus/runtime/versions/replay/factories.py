"""Counts only the code of default factories in a program's number.

The member that receives a call computes its defaults, so a factory may read values of its host, as
``lambda: POD`` does. Its variables therefore count as None, unless they hold further code. A
factory without such variables has the number that it has in releases that count them.
"""

from collections.abc import Iterable
from datetime import UTC
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from clusterconsensus.runtime.versions.replay.constants import content_of
from clusterconsensus.runtime.versions.replay.walk import (
    is_data,
    is_scalar,
    program_parts,
    reachable,
)
from clusterconsensus.util.code_owners import is_application_code, is_third_party, package_of


class FactoryFilter:
    """Omits the data that a class reaches only through its default factories.

    Arguments:
        roots: The class and its declarations.
        owner: The class.
        factories: The default factories of its records.
    """

    def __init__(self, roots: list[Any], owner: type, factories: list[object]) -> None:
        self._package = package_of(owner)
        self._factories = {id(each): each for each in factories}
        used = reachable(roots, owner, self._parts_without_factories)
        self._used_otherwise = {id(each): each for each in used}
        """The objects that count entirely, such as a helper that a method calls too."""

    def kept_parts(self, value: Any) -> Iterable[Any]:
        """Return the objects that determine how a value behaves, without a factory's data."""
        kind = type(value)
        if id(value) in self._used_otherwise:
            return program_parts(value)
        if kind is partial:
            keywords = {name: self._mask(each) for name, each in value.keywords.items()}
            return value.func, tuple(map(self._mask, value.args)), keywords
        if kind is MethodType:
            return value.__func__, self._mask(value.__self__)
        if is_application_code(kind) and not issubclass(kind, type):  # a callable object
            return [kind]
        return program_parts(value, self._mask)

    def _parts_without_factories(self, value: Any) -> Iterable[Any]:
        """Return a value's parts, except the factories that a record declares."""
        is_constructor = type(value) is FunctionType and value.__name__ == "__init__"
        if is_constructor or issubclass(type(value), type):
            return [each for each in program_parts(value) if id(each) not in self._factories]
        return program_parts(value)

    def _mask(self, value: Any) -> Any:
        """Return the value of a variable, or None if it counts and may differ between hosts."""
        is_kept = value is UTC or not is_data(value) or is_third_party(value, self._package)
        if is_kept and not is_scalar(value) and content_of(value, self._package):
            return ...  # such as a path; unlike None, this adds nothing to the number
        return value if is_kept else None

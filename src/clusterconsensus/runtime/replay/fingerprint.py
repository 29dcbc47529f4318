"""A fingerprint of the code of a state machine, to detect that the program has changed.

It covers the state's class and initial attributes, and the functions, classes and constants that
they refer to. It only decides how strictly a replay is checked: a changed fingerprint alone never
refuses a start.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from decimal import Decimal
from hashlib import blake2b
from types import CodeType, FunctionType, ModuleType
from typing import Any

from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.machine import Machine

MAX_OBJECTS = 20_000
_LIBRARIES = sys.stdlib_module_names | {"clusterconsensus", "msgspec", "pydantic", "pydantic_core"}
_CACHES = frozenset(Machine.__annotations__)


def is_application_code(owner: Any) -> bool:
    """Return whether the application defined a class, function or module."""
    module = owner.__name__ if isinstance(owner, ModuleType) else owner.__module__
    return str(module).partition(".")[0] not in _LIBRARIES


def fingerprint(state: object) -> bytes:
    """Return the fingerprint of a state that has not applied any change yet."""
    digest = blake2b(digest_size=16)
    pending: list[Any] = [state]
    package = type(state).__module__.partition(".")[0]
    seen: set[int] = set()
    for value in pending:  # the list grows, breadth first
        if type(value) in SIMPLE or type(value) is Decimal:
            digest.update((hex(value) if type(value) is int else ascii(value)).encode() + b",")
        elif id(value) not in seen and len(pending) < MAX_OBJECTS:
            seen.add(id(value))
            if not _is_third_party(value, package):
                pending += _parts(value)
    return digest.digest()


def _is_third_party(value: Any, package: str) -> bool:
    """Return whether a value belongs to another installed package than the state.

    Such objects, for example metrics, often differ at every start.
    """
    owner = value if issubclass(type(value), type | FunctionType) else type(value)
    name = str(getattr(owner, "__module__", ""))
    path = str(getattr(sys.modules.get(name), "__file__", ""))
    return name.partition(".")[0] != package and "-packages" in path


def _parts(value: Any) -> Iterator[Any]:
    kind = type(value)  # isinstance would evaluate lazy proxies
    if kind in (list, tuple):
        yield from value[:1000]
    elif kind is dict:
        yield list(value.items())
    elif kind in (set, frozenset):
        yield sorted(ascii(each) for each in list(value) if type(each) in SIMPLE)
    elif kind is CodeType:
        yield from (value.co_code, value.co_names, value.co_consts)
    elif kind is FunctionType:
        yield from _function_parts(value)
    elif kind in (staticmethod, classmethod):
        yield value.__func__
    elif kind is property:
        yield from (value.fget, value.fset)
    elif issubclass(kind, type):
        for owner in filter(is_application_code, value.__mro__):
            for name, member in list(vars(owner).items()):
                if name not in _CACHES and (name[:2] != "__" or type(member) is FunctionType):
                    yield from (name, member)
    elif is_application_code(kind):
        yield kind
        if any("__dict__" in vars(owner) for owner in kind.__mro__):
            with contextlib.suppress(Exception):  # a proxy may define __dict__ as a property
                yield dict(object.__getattribute__(value, "__dict__"))


def _function_parts(function: FunctionType) -> Iterator[Any]:
    if not is_application_code(function):
        return
    yield from (function.__code__, function.__defaults__, function.__kwdefaults__)
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # an empty cell
            yield cell.cell_contents
    names = list(_names(function.__code__))
    for name in names:
        value = function.__globals__.get(name)
        if type(value) is ModuleType and is_application_code(value):
            yield [vars(value).get(attribute) for attribute in names]
        else:
            yield value


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)

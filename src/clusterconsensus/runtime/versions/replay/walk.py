"""Walks from some objects to the functions, classes and constants that they refer to.

The stored checksums of defaults depend on each step, so the types that it knows must not change.
``fingerprint`` adds all others.
"""

import contextlib
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import cache, cached_property, partial, partialmethod
from hashlib import blake2b
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any
from zoneinfo import ZoneInfo

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.machine import Index, Machine
from clusterconsensus.machine.atomic.scopes import declared_members
from clusterconsensus.machine.fields import record_fields
from clusterconsensus.machine.protection.interception import InheritedMethod, unwrapped
from clusterconsensus.util.code_owners import is_application_code, is_third_party, package_of
from clusterconsensus.util.dates import Standard

MAX_OBJECTS = 20_000
MAX_ITEMS = 1_000
_CONSTANTS = (Decimal, Fraction, complex, range, Standard.date, time, timedelta, timezone, ZoneInfo)
"""Types whose ``repr`` is their value."""
_MAPPINGS = (dict, defaultdict, OrderedDict, Counter, MappingProxyType)
KNOWN_CONTAINERS = (*_MAPPINGS, list, tuple, deque, set, frozenset, SimpleNamespace)
_RELEVANT_ATTRIBUTES_BY_TYPE: dict[Any, tuple[str, ...]] = {
    CodeType: ("co_code", "co_names", "co_consts"),
    BuiltinFunctionType: ("__name__",),
    MethodType: ("__func__", "__self__"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset"),
    cached_property: ("func",),
    partial: ("func", "args", "keywords"),
    partialmethod: ("func", "args", "keywords"),
    type(cache(len)): ("__wrapped__",),
    re.Pattern: ("pattern", "flags"),
    SimpleNamespace: ("__dict__",),
    Index: ("table", "key", "unique", "since_version", "until_version"),
}
"""For other types of the standard library, the attributes that determine their behaviour."""
_IGNORED = frozenset(Machine.__annotations__) | {"__annotate__", "__annotate_func__"}
"""Caches, and the function for annotations, which refers to the class's line number."""
_VERSIONS = ("__state_version__", "__oldest_state_version__", "__atomic_since__")
_POINTERS = ("__vectorcalloffset__", "__dictoffset__", "__weaklistoffset__")
"""The members by which a compiled type declares its layout. On an instance, they give addresses."""


def without_addresses(text: str) -> str:
    """Return a ``repr`` without the addresses of objects, which differ between processes."""
    return re.sub(r" at 0x[0-9a-f]+", "", text)


def fingerprint_of(roots: list[Any], owner: type, records: Collection[type] = ()) -> bytes:
    """Return a hash of some objects, and of all the code and constants that they refer to.

    The walk skips objects of installed packages, except for the package that defines ``owner``. It
    follows no more references once it has found ``MAX_OBJECTS`` objects.

    Arguments:
        records: Classes for which adding an unused field or method must not change the hash. Only
            their names are hashed, and the members that the code found so far mentions.
    """
    return hash_of(reachable(roots, owner, program_parts, records))


def hash_of(values: list[Any]) -> bytes:
    """Return a hash of the scalars among some objects."""
    digest = blake2b(digest_size=16)
    for value in filter(is_scalar, values):
        # ``hex``, because the decimal text of a huge integer raises ``ValueError``.
        digest.update((hex(value) if type(value) is int else ascii(value)).encode() + b",")
    return digest.digest()


def reachable(
    roots: list[Any],
    owner: type,
    parts: Callable[[Any], Iterable[Any]],
    records: Collection[type] = (),
    further_parts: Callable[[Any], Iterable[Any]] = lambda _: (),
) -> list[Any]:
    """Return the objects that ``fingerprint_of`` covers, if ``parts`` gives their references.

    ``further_parts`` gives more references, also for the objects of installed packages.
    """
    pending = list(roots)
    package = package_of(owner)
    seen: set[int] = set()
    record_ids = set(map(id, records))
    for value in map(unwrapped, pending):  # the list grows, breadth first
        if not is_scalar(value) and id(value) not in seen and len(pending) < MAX_OBJECTS:
            seen.add(id(value))
            if id(value) in record_ids:
                pending += [value.__name__, *_named_members(value, pending)]
            elif not is_third_party(value, package):
                pending += parts(value)
            pending += further_parts(value)
    return list(map(unwrapped, pending))


def is_scalar(value: Any) -> bool:
    """Return whether a hash covers the ``repr`` of a value."""
    return type(value) in SIMPLE or type(value) in _CONSTANTS


def is_data(value: Any) -> bool:
    """Return whether a value is not code, and a fingerprint covers its content."""
    kind = type(value)
    is_covered = is_scalar(value) or kind in (*KNOWN_CONTAINERS, re.Pattern)
    return is_covered or (is_application_code(kind) and not callable(value))


def _named_members(kind: type, found: list[Any]) -> list[Any]:
    """Return the members of a class that any of the code among some objects names."""
    names = {name for each in found if type(each) is CodeType for name in names_in(each)}
    scopes = map(vars, filter(is_application_code, kind.__mro__))
    return [scope[name] for scope in scopes for name in sorted(names & scope.keys())]


def is_constant(value: Any) -> bool:
    """Return whether a value is a scalar, an enum member, or a tuple of those."""
    kind = type(value)
    if kind is tuple:
        return all(map(is_constant, value))
    return kind in SIMPLE or kind in _CONSTANTS or issubclass(kind, Enum)


def program_parts(value: Any, mask: Callable[[Any], Any] = lambda each: each) -> Iterator[Any]:
    """Yield the objects that determine how a value behaves, for a fingerprint of the program.

    Those are the items of a container, the code and variables of a function, the members of a
    class, or the class and data of an instance. Other objects of libraries yield nothing.
    ``mask`` returns what counts in place of the value of a function's or a class's variable.
    """
    kind = type(value)  # isinstance would evaluate lazy proxies
    if kind in (list, tuple):
        yield from value[:MAX_ITEMS]
    elif kind is deque:
        yield from (value.maxlen, list(value))
    elif kind in _MAPPINGS:
        yield from (list(value.items()), getattr(value, "default_factory", None))
    elif kind in (set, frozenset):
        # The order of a set differs between processes, and only constants can be sorted by text.
        yield sorted(ascii(each) for each in list(value) if is_constant(each))
    elif kind in _RELEVANT_ATTRIBUTES_BY_TYPE:
        yield from (getattr(value, name, None) for name in _RELEVANT_ATTRIBUTES_BY_TYPE[kind])
    elif kind is FunctionType:
        yield from _function_parts(value, mask)
    elif issubclass(kind, type):
        for owner in filter(is_application_code, value.__mro__):
            for name, member in declared_members(owner).items():
                # Skip what the library or the interpreter has added to the class. Of the special
                # names, only methods and declared versions are the application's own.
                is_generated = name in _IGNORED or type(member) is InheritedMethod
                is_relevant = name[:2] != "__" or name in _VERSIONS or type(member) is FunctionType
                if is_relevant and not (is_generated or _is_hash_of_attrs(name, member)):
                    yield from (name, mask(member))
            yield [mask(field.default) for field in record_fields(owner) or ()]
    elif is_application_code(kind):
        yield kind
        with contextlib.suppress(Exception):  # a proxy may define __dict__ as a property
            yield from _instance_parts(value)


def _is_hash_of_attrs(name: str, member: Any) -> bool:
    """Return whether attrs has generated a ``__hash__``, which holds a constant of the process."""
    is_hash = name == "__hash__" and type(member) is FunctionType
    return is_hash and member.__code__.co_filename.startswith("<attrs")


def _instance_parts(value: Any) -> Iterator[Any]:
    """Yield an instance's data: its items if it is a container, its slots and its attributes."""
    bases = type(value).__mro__
    for base in bases:
        if base in (list, tuple, dict):
            yield base(value)
        for slot in list(vars(base).values()):
            if type(slot) is MemberDescriptorType and slot.__name__ not in _POINTERS:
                with contextlib.suppress(AttributeError):  # an empty slot
                    yield slot.__get__(value)
    if any("__dict__" in vars(base) for base in bases):
        # Bypass the class's own attribute hooks.
        yield dict(object.__getattribute__(value, "__dict__"))


def _function_parts(function: FunctionType, mask: Callable[[Any], Any]) -> Iterator[Any]:
    """Yield the code, defaults, closure and used globals of an application's function."""
    if not is_application_code(function):
        return
    yield from (function.__code__, mask(function.__defaults__), mask(function.__kwdefaults__))
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # an empty cell
            yield mask(cell.cell_contents)
    names = list(names_in(function.__code__))
    for name in names:
        value = function.__globals__.get(name)
        if type(value) is ModuleType and is_application_code(value):
            # Of a module, only the attributes that the function names count.
            yield [mask(vars(value).get(attribute)) for attribute in names]
        else:
            yield mask(value)


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the global names and attributes that some code uses."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)

"""A checksum of a key function, by which a start notices that the function was edited.

A difference refuses the start, so unlike a program's fingerprint, this ignores all that cannot
change a key: formatting, docstrings, the names of variables and modules, and unused members of
classes. Bytecode belongs to one release of Python, so only checksums of one release are compared.
"""

import dis
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import timezone
from enum import Enum
from functools import partial
from inspect import getattr_static
from operator import attrgetter, itemgetter, methodcaller
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from zoneinfo import ZoneInfo

from clusterconsensus.codec.kinds import LEAVES, Shape, is_text_type, kind_of
from clusterconsensus.codec.records import field_names
from clusterconsensus.util.checksum import crc32

INTERPRETER = sys.hexversion << 2 | sys.flags.optimize
"""Identifies the compiler of the functions."""

_LAYOUT = frozenset(("NOP", "NOT_TAKEN", "EXTENDED_ARG", "RESUME"))
"""The instructions that depend on the layout of the source."""


def checksum_of(key: object, records: Collection[type]) -> int:
    """Return the checksum of a key function, and of the functions and constants that it uses.

    ``records`` are the classes within a row, whose methods, properties and constants it may use.
    """
    package = str(getattr(key, "__module__", "")).partition(".")[0]
    return crc32(ascii(_Description(package, records).of(key)).encode())


class _Description:
    """Turns objects into nested lists of text that are the same in every process."""

    def __init__(self, package: str, records: Collection[type]) -> None:
        self._package = package
        self._members = [vars(base) for record in records for base in record.__mro__]
        self._fields = {name for record in records for name in field_names(record) or ()}
        self._active: list[int] = []

    def of(self, value: object) -> object:
        if type(value) in LEAVES:
            return ascii(value)
        if id(value) in self._active:
            return "recursion"
        self._active.append(id(value))
        described = list(self._parts(value))
        self._active.pop()
        return described

    def _parts(self, value: object) -> Iterator[object]:
        kind = kind_of(type(value))
        if type(value) is FunctionType and self._is_own(value.__module__):
            yield from self._function(value)
        elif type(value) is MethodType:
            yield self.of((value.__func__, value.__self__))
        elif type(value) is property:
            yield self.of(value.fget)
        elif type(value) is staticmethod or type(value) is classmethod:
            yield self.of(value.__func__)
        elif type(value) is partial:
            yield self.of((value.func, value.args, value.keywords))
        elif type(value) in (attrgetter, itemgetter, methodcaller):
            reduced = value.__reduce__()
            yield self.of(reduced)
            for name in ".".join(map(str, reduced[1])).split("."):
                yield from self._record_members(name)
        elif type(value) in (ZoneInfo, timezone) or is_text_type(type(value)):
            yield str(value)
        elif type(value) is re.Pattern:
            yield ascii((value.pattern, value.flags))
        elif isinstance(value, Enum):
            yield self.of(value.value)
        elif kind.shape is Shape.SET:
            yield from sorted(ascii(self.of(part)) for part in kind.parts(value))
        elif kind.shape is Shape.MAPPING:  # one that was built from a set has no fixed order
            parts = [*map(self.of, kind.parts(value))]
            count = len(parts) // 2
            yield from sorted(map(ascii, zip(parts[:count], parts[count:], strict=True)))
        elif kind.base is not None:
            yield from map(self.of, kind.parts(value))
        elif hasattr(type(value), "cache_info"):
            yield self.of(getattr(value, "__wrapped__", None))
        elif callable(value):
            yield getattr(value, "__qualname__", type(value).__qualname__)
            if not isinstance(value, type):
                yield self.of(self._member(value, "__call__"))

    def _member(self, owner: object, name: str) -> object:
        """Return an attribute of a module, class or object of the application, or else None."""
        kind = owner if issubclass(type(owner), type) else type(owner)
        if not self._is_own(owner.__name__ if type(owner) is ModuleType else kind.__module__):
            return None
        member = getattr_static(owner, name, None)
        return getattr(owner, name, None) if type(member) is MemberDescriptorType else member

    def _is_own(self, module: str) -> bool:
        """Return whether a module belongs to the application, and not to a library."""
        package = str(module).partition(".")[0]
        is_installed = "-packages" in str(getattr(sys.modules.get(module), "__file__", ""))
        is_library = package in sys.stdlib_module_names or (
            is_installed and package != self._package
        )
        return not is_library

    def _function(self, function: FunctionType) -> Iterator[object]:
        yield self.of((function.__defaults__, function.__kwdefaults__))
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # an empty cell
                yield self.of(cell.cell_contents)
        yield from self._code(function.__code__, function.__globals__)

    def _code(self, code: CodeType, names: dict[str, object]) -> Iterator[object]:
        variables = [*code.co_varnames, *code.co_cellvars, *code.co_freevars]
        loaded: object = None
        for each in dis.get_instructions(code):
            owner, loaded = loaded, None
            if each.opname in _LAYOUT:
                continue
            if each.opcode in dis.haslocal or each.opcode in dis.hasfree:
                # Two of these on one line become one instruction.
                used = each.argval if isinstance(each.argval, tuple) else (each.argval,)
                yield from map(variables.index, used)
            elif each.opname == "LOAD_GLOBAL":
                loaded = names.get(each.argval, each.argval)
                yield self.of(loaded)
            elif each.opname == "LOAD_ATTR":
                yield each.argval
                loaded = self._member(owner, each.argval)
                yield self.of(loaded)
                yield from self._record_members(each.argval)
            elif isinstance(each.argval, CodeType):
                yield list(self._code(each.argval, names))
            else:
                yield (
                    each.opname,
                    None if each.opcode in dis.hasjump else self._argument(each.argval),
                )

    def _argument(self, value: object) -> object:
        return repr(value) if type(value) is slice else self.of(value)

    def _record_members(self, name: str) -> list[str]:
        members = [each[name] for each in self._members if name in each]
        if name in self._fields:  # its default changes no row
            members = [each for each in members if type(each) in (FunctionType, property)]
        return sorted({ascii(self.of(each)) for each in members})

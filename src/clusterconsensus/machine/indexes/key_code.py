"""A checksum of a key function, by which a start notices that the function was edited.

A difference refuses the start, so unlike a program's fingerprint, this ignores all that cannot
change a key: formatting, docstrings, the names of variables and modules, and unused members of
classes. Bytecode belongs to one release of Python, so only checksums of one release are compared.
"""

from __future__ import annotations

import dis
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import Enum
from functools import partial
from operator import attrgetter, itemgetter, methodcaller
from types import CodeType, FunctionType, MethodType, ModuleType

from clusterconsensus.codec.kinds import LEAVES, Shape, kind_of
from clusterconsensus.util.checksum import crc32

INTERPRETER = sys.hexversion << 2 | sys.flags.optimize
"""Identifies the compiler of the functions."""

_LAYOUT = frozenset(("NOP", "NOT_TAKEN", "EXTENDED_ARG", "RESUME"))
"""The instructions that depend on the layout of the source."""


def checksum_of(key: object, records: Collection[type]) -> int:
    """Return the checksum of a key function, and of the functions and constants that it uses.

    ``records`` are the classes within a row, whose methods and properties it may use.
    """
    package = str(getattr(key, "__module__", "")).partition(".")[0]
    return crc32(ascii(_Description(package, records).of(key)).encode())


class _Description:
    """Turns objects into nested lists of text that are the same in every process."""

    def __init__(self, package: str, records: Collection[type]) -> None:
        self._package = package
        self._members = [vars(base) for record in records for base in record.__mro__]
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
        if type(value) is FunctionType and self._is_own(value):
            yield from self._function(value)
        elif type(value) is MethodType:
            yield self.of((value.__func__, value.__self__))
        elif type(value) is property:
            yield self.of(value.fget)
        elif type(value) is partial:
            yield self.of((value.func, value.args, value.keywords))
        elif type(value) in (attrgetter, itemgetter, methodcaller):
            yield self.of(value.__reduce__())
        elif type(value) is re.Pattern:
            yield ascii((value.pattern, value.flags))
        elif isinstance(value, Enum):
            yield self.of(value.value)
        elif kind.shape is Shape.SET:
            yield from sorted(ascii(self.of(part)) for part in kind.parts(value))
        elif kind.base is not None:
            yield from map(self.of, kind.parts(value))
        elif hasattr(type(value), "cache_info"):
            yield self.of(getattr(value, "__wrapped__", None))
        elif callable(value):
            yield getattr(value, "__qualname__", type(value).__qualname__)

    def _is_own(self, value: FunctionType | ModuleType) -> bool:
        """Return whether some code belongs to the application, and not to a library."""
        module = value.__name__ if isinstance(value, ModuleType) else str(value.__module__)
        package = module.partition(".")[0]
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
            module, loaded = loaded, None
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
                if type(module) is ModuleType and self._is_own(module):
                    loaded = vars(module).get(each.argval)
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
        members = (each[name] for each in self._members if name in each)
        code = (each for each in members if type(each) in (FunctionType, property))
        return sorted({ascii(self.of(each)) for each in code})

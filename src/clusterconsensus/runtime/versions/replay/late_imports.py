"""Covers the modules that a program imports late: lazily, or inside a function.

They cannot be imported for a fingerprint (see ``util.lazy_imports``). So their files count, with
those of the application's modules that they import. A late module with an edited comment thus makes
a changed program, whose replay is merely checked more strictly.
"""

import dis
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from types import CodeType, FunctionType, LazyImportType, ModuleType
from typing import Any

from clusterconsensus.runtime.versions.replay.walk import names_in
from clusterconsensus.util.code_owners import LIBRARIES, is_installed_elsewhere
from clusterconsensus.util.lazy_imports import target_of

_IMPORT_NAME = dis.opmap["IMPORT_NAME"]


class LateImports:
    """The imports of one program, which is in the top-level package ``package``."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._specs: dict[str, ModuleSpec | None] = {}
        self._digests: dict[str, bytes] = {}
        """The hash of each module that the program imports late."""

    def digests(self) -> list[bytes]:
        """Return the hashes of the late modules of all functions that ``visit`` has seen."""
        return [digest for _, digest in sorted(self._digests.items()) if digest]

    def visit(self, function: FunctionType) -> list[Any]:
        """Note a function's late imports. Return what it names in submodules, as in ``a.b.c``."""
        names = list(dict.fromkeys(names_in(function.__code__)))
        scope = function.__globals__
        late = list(_imports_in(function.__code__, scope.get("__package__")))
        nested = []
        modules: list[ModuleType] = []
        values = [(scope.get(name), 0) for name in names]
        for value, depth in values:  # the list grows
            if type(value) is LazyImportType:
                late.append(target_of(value))
            elif type(value) is ModuleType and value not in modules and self._is_own(value):
                modules.append(value)
                members = vars(value)
                values += [(members[name], depth + 1) for name in names if name in members]
                absent = (f"{value.__name__}.{name}" for name in names if name not in members)
                late += filter(sys.lazy_modules.__contains__, absent)
            elif depth > 1:
                nested.append(value)
        self._add(self._with_submodules(late, names))
        return nested

    def _is_own(self, module: ModuleType) -> bool:
        return self._is_own_file(module.__name__, vars(module).get("__file__"))

    def _is_own_file(self, module: str, path: object) -> bool:
        is_library = module.partition(".")[0] in LIBRARIES
        return not (is_library or is_installed_elsewhere(module, path, self._package))

    def _with_submodules(self, targets: list[str], names: list[str]) -> list[str]:
        """Add the submodules that a function names. Two lazy imports may bind the same package."""
        found = list(dict.fromkeys(each for target in targets for each in _lineage(target)))
        for module in found:  # the list grows
            if (spec := self._spec_of(module)) and spec.submodule_search_locations:
                inner = (f"{module}.{name}" for name in names)
                found += [each for each in inner if each not in found and self._spec_of(each)]
        return found

    def _add(self, modules: Iterable[str]) -> None:
        """Hash the files of some modules, and of all that they import."""
        pending = list(modules)
        for name in pending:  # the list grows
            if name in self._digests or (spec := self._spec_of(name)) is None:
                continue
            self._digests[name] = b""
            loader: Any = spec.loader
            with suppress(Exception):  # a namespace package has no file, and a file may be invalid
                self._digests[name] = blake2b(loader.get_data(spec.origin), digest_size=16).digest()
                is_package = spec.submodule_search_locations is not None
                package = name if is_package else name.rpartition(".")[0]
                for target in _imports_in(loader.get_code(spec.name), package):
                    pending += _lineage(target)

    def _spec_of(self, name: str) -> ModuleSpec | None:
        """Find a module of the application without importing its package."""
        if name not in self._specs:
            parent, _, last = name.rpartition(".")
            spec = None
            with suppress(ImportError, ValueError):  # a script has no spec
                if not parent:
                    spec = None if name in LIBRARIES else find_spec(name)
                elif (outer := self._spec_of(parent)) and outer.submodule_search_locations:
                    # Given a full name, the finder needs the parent of a namespace package loaded.
                    spec = PathFinder.find_spec(last, list(outer.submodule_search_locations))
            self._specs[name] = spec if spec and self._is_own_file(name, spec.origin) else None
        return self._specs[name]


def _lineage(name: str) -> list[str]:
    """Return ``["a", "a.b"]`` for ``"a.b"``."""
    parts = name.split(".")
    return [".".join(parts[: count + 1]) for count in range(len(parts))]


def _imports_in(code: CodeType, package: str | None) -> Iterator[str]:
    """Yield the absolute names of all that some code imports, which need not be modules."""
    if _IMPORT_NAME in code.co_code[::2]:  # disassembling is slow
        steps = [each for each in dis.get_instructions(code) if each.opcode != dis.EXTENDED_ARG]
        for level, names, step in zip(steps, steps[1:], steps[2:], strict=False):
            if step.opcode == _IMPORT_NAME:
                with suppress(ImportError):  # a relative import outside a package
                    module = resolve_name("." * level.argval + step.argval, package)
                    yield module
                    if type(names.argval) is tuple:
                        yield from (f"{module}.{name}" for name in names.argval)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _imports_in(constant, package)

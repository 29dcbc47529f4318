"""Checksums of the source code that declares a default, whatever value it has in this process.

``host: str = HOST`` has another value on each host, although nobody has edited it. A checksum
covers the default's expression, and the statements of the application that bind the names in it.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, lru_cache
from importlib.util import resolve_name
from operator import attrgetter
from types import FunctionType, ModuleType

from clusterconsensus.machine.defaults.tables import Owner
from clusterconsensus.runtime.versions.replay.fingerprint import is_application_code, is_third_party
from clusterconsensus.util.checksum import crc32

Scope = dict[str, list[ast.AST]]
"""For each name, the statements that bind it, or the default of that parameter."""
Reference = tuple[ModuleType, str]
"""A name, and the module in which it is looked up."""

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


class Declarations:
    """Reads the source files of an application whose machine is in the given package."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._top_level = cache(self._read)
        self._describe = cache(_describe)

    def checksum(self, owner: Owner, name: str) -> int:
        """Return a checksum of the source code that declares a field's or a parameter's default.

        It includes the declarations in the application's base classes. It is 0 if the source is
        unknown.
        """
        texts: list[bytes] = []
        with suppress(AttributeError, KeyError, ImportError, RecursionError):
            for each in owner.__mro__ if isinstance(owner, type) else [owner]:
                if is_application_code(each) and not is_third_party(each, self._package):
                    texts += self._texts(each, name)
            return crc32(b"".join(texts))
        return 0

    def _texts(self, owner: Owner, name: str) -> Iterator[bytes]:
        """Yield the source code on which the default of the field or parameter ``name`` depends.

        That is its declaration in ``owner``, a class or function. It is also, transitively, each
        statement that binds a name used there, even in an imported module. Raises ``KeyError`` if
        the owner's definition is not in its module's source.
        """
        owner_module = sys.modules[owner.__module__]
        # If the module was imported again since, its source says nothing about this owner. It then
        # counts as empty, so that the search for the owner raises ``KeyError``.
        is_module_current = (
            owner.__globals__ is vars(owner_module)
            if isinstance(owner, FunctionType)
            else attrgetter(owner.__qualname__)(owner_module) is owner
        )
        # Collect the scopes from the module down to the owner. Each maps a name to the syntax nodes
        # that bind it.
        scopes = [self._top_level(owner_module) if is_module_current else {}]
        for part in owner.__qualname__.split("."):  # fails for a local definition
            scopes.append(_inner_scope(scopes[-1][part]))
        # Start with the declaration itself, and then follow the names that each node uses.
        pending = [(owner_module, node, name) for node in scopes[-1].get(name, ())]
        seen: set[Reference] = set()
        for node_module, node, bound_name in pending:  # the list grows
            text, references = self._describe(node_module, node, bound_name)
            yield text
            for module, used_name in references:
                if (module, used_name) not in seen:
                    seen.add((module, used_name))
                    # In the owner's module, any enclosing scope may bind the name.
                    for scope in scopes if module is owner_module else [self._top_level(module)]:
                        # A star import may bind any name.
                        nodes = [*scope.get(used_name, ()), *scope.get("*", ())]
                        pending += [(module, binding, used_name) for binding in nodes]

    def _read(self, module: ModuleType) -> Scope:
        """Return the statements that bind each name at the top level of a module.

        The result is empty for a module that is not the application's, or has no source.
        """
        with suppress(OSError, TypeError, SyntaxError, ValueError):
            is_own = module.__name__.partition(".")[0] == self._package
            is_installed = "-packages" in inspect.getfile(module)
            if is_own or (is_application_code(module) and not is_installed):
                return _parse(inspect.getsource(module))
        return {}


def _describe(module: ModuleType, node: ast.AST, name: str) -> tuple[bytes, list[Reference]]:
    """Return the text of some code that binds a name, and the names that it uses.

    The text is a dump of the syntax tree, so comments and layout do not count. Each name comes with
    the module in which it is looked up.
    """
    references: list[Reference] = []
    # An import uses the name in the module that it imports from.
    if isinstance(node, ast.ImportFrom):
        source_name = resolve_name("." * node.level + (node.module or ""), module.__package__)
        imported_name = name if node.names[0].name == "*" else node.names[0].name
        if type(source_module := sys.modules.get(source_name)) is ModuleType:
            references.append((source_module, imported_name))
    for child in ast.walk(node):
        if (reference := _reference(module, child)) is not None:
            references.append(reference)
    return ast.dump(node).encode(), references


def _reference(module: ModuleType, node: ast.AST) -> Reference | None:
    """Return the module and the name that ``CURRENCY`` or ``config.CURRENCY`` refers to.

    Returns None for any other expression, including an attribute of something that is no module.
    """
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
        return module, node.id
    if isinstance(node, ast.Attribute) and (outer := _reference(module, node.value)) is not None:
        holder = vars(outer[0]).get(outer[1])
        return (holder, node.attr) if type(holder) is ModuleType else None
    return None


@lru_cache(maxsize=8)
def _parse(source: str) -> Scope:
    return _inner_scope([ast.parse(source)])


def _inner_scope(definitions: list[ast.AST]) -> Scope:
    """Return the names of a module or class, or the optional parameters of a function."""
    scope: Scope = {}
    for definition in definitions:
        for name, node in _contents(definition):
            scope.setdefault(name, []).append(node)
    return scope


def _contents(definition: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the names that a module or a class binds, each with the code that binds it.

    For a function, yield the parameters that have a default, each with that default.
    """
    if isinstance(definition, ast.Module | ast.ClassDef):
        for statement in definition.body:
            yield from _bindings(statement, statement)
    elif isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        args = definition.args
        pairs = [
            # Positional defaults belong to the last parameters.
            *zip(reversed(args.posonlyargs + args.args), reversed(args.defaults), strict=False),
            *zip(args.kwonlyargs, args.kw_defaults, strict=True),
        ]
        yield from ((each.arg, default) for each, default in pairs if default is not None)


def _bindings(node: ast.AST, statement: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yield the names that a part of a statement binds, each with the code that binds it."""
    if isinstance(node, _DEFINITIONS):
        yield node.name, node
    elif isinstance(node, ast.ImportFrom):
        for alias in node.names:
            # One import for each name, so that editing the others does not affect this one.
            yield alias.asname or alias.name, ast.ImportFrom(node.module, [alias], node.level)
    elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        yield node.id, statement
    elif not isinstance(node, ast.comprehension):  # whose variables are local
        for child in ast.iter_child_nodes(node):
            yield from _bindings(child, statement)

"""Finds the defaults that a method's own code may use, as ``Order(name)`` uses that of a currency.

The log does not hold those values, so a replay computes them again. The search follows the names in
the bytecode of the application's functions. Only a direct call shows that a field is passed; any
other mention of a record may omit all. A record that no name leads to, as in ``type(order)(name)``,
is missed.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any, get_origin

from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.default_tables import Owner
from clusterconsensus.machine.fields import record_fields, record_types_in
from clusterconsensus.machine.protection.interception import unwrapped
from clusterconsensus.runtime.versions.replay.fingerprint import (
    MAX_OBJECTS,
    is_application_code,
    is_third_party,
    names_in,
    parts_of,
)

_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_HOOKS = ("__init__", "__post_init__", "model_post_init")

Arguments = tuple[int, tuple[str, ...]]
"""The number of a call's arguments, and the names of those that have one."""


def omissions(roots: Iterable[Any], classes: Sequence[type]) -> dict[Owner, set[str]]:
    """Return the records and functions that some code uses, with the names that it always passes.

    Arguments:
        classes: The machine's class, and then others in which an attribute's name is looked up.
    """
    passed: dict[Owner, set[str]] = {}
    scopes = [vars(base) for kind in classes for base in kind.__mro__ if is_application_code(base)]
    pending = list(map(unwrapped, roots))
    seen: set[int] = set()
    package = classes[0].__module__.partition(".")[0]

    def note(value: Any, names: set[str] | None) -> None:
        pending.append(value)
        if type(value) is FunctionType or issubclass(type(value), type):
            passed[value] = passed.get(value, names or set()) & (names or set())
        # A model builds its nested records from plain data, and so does a decoder.
        if _is_annotation(value) and (names is None or is_model(value)):
            passed.update({kind: set() for kind in record_types_in(value) if kind is not value})

    for value in pending:  # the list grows
        if id(value) in seen or len(seen) > MAX_OBJECTS or is_third_party(value, package):
            continue
        seen.add(id(value))
        if type(value) is FunctionType:
            for target, names in _uses(value, scopes) if is_application_code(value) else ():
                note(target, names)
        elif type(value) is ModuleType:
            continue
        elif not issubclass(type(value), type):
            for part in parts_of(value):
                note(unwrapped(part), None)
        elif is_application_code(value):
            pending += [unwrapped(getattr(value, name, None)) for name in _HOOKS]
    return passed


def _is_annotation(value: Any) -> bool:
    kind = type(value)  # isinstance would evaluate lazy proxies
    is_alias = kind.__module__ in ("types", "typing") and get_origin(value) is not None
    return is_alias or (issubclass(kind, type) and record_fields(value) is not None)


def _uses(function: FunctionType, scopes: list[Any]) -> Iterator[tuple[Any, set[str] | None]]:
    """Yield each object that a function names, and the parameters that it passes if it calls it."""
    code, variables = function.__code__, dict(function.__globals__)
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # an empty cell
            variables[name] = cell.cell_contents
    names = {*names_in(code), *code.co_freevars}
    holders = [variables[name] for name in names if name in variables]
    holders = [each for each in holders if issubclass(type(each), ModuleType | type)]
    scopes = [*scopes, *(vars(each) for each in holders if is_application_code(each))]
    uses: dict[int, tuple[Any, list[set[str] | None]]] = {}
    for name, is_attribute, arguments in _loads(code):
        for scope in scopes if is_attribute else [variables]:
            if name in scope:
                target = unwrapped(scope[name])
                given = _bound(target, arguments, is_method=is_attribute)
                uses.setdefault(id(target), (target, []))[1].append(given)
    for target, calls in uses.values():
        direct = [each for each in calls if each is not None]
        if direct and {"context", "version"} <= names:
            yield target, set.union(*direct)  # its branch for older versions passes the old value
        else:
            yield from ((target, each) for each in calls)


def _loads(code: CodeType) -> Iterator[tuple[str, bool, Arguments | None]]:
    """Yield each loaded name, whether it is an attribute, and the arguments if it is called."""
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    for index, step in enumerate(steps):
        if step.opname in _LOADS:
            is_attribute = step.opname not in ("LOAD_GLOBAL", "LOAD_DEREF")
            yield step.argval, is_attribute, _arguments(code, steps, index)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _loads(constant)


def _arguments(code: CodeType, steps: list[dis.Instruction], index: int) -> Arguments | None:
    """Return the arguments of the call whose source begins with that of a loaded name."""
    start = _start(steps[index])
    for at in range(index + 1, len(steps)):
        step = steps[at]
        if None in start or _start(step) != start or step.opname in ("PUSH_NULL", "PRECALL"):
            continue
        if step.opname in ("CALL", "CALL_KW"):
            before = steps[at - 2] if steps[at - 1].opname == "PRECALL" else steps[at - 1]
            has_names = step.opname == "CALL_KW" or before.opname == "KW_NAMES"
            return step.arg or 0, code.co_consts[before.arg or 0] if has_names else ()
        if step.opname not in ("KW_NAMES", "LOAD_CONST"):
            break
    return None


def _start(step: dis.Instruction) -> tuple[int | None, int | None]:
    return (step.positions.lineno, step.positions.col_offset) if step.positions else (None, None)


def _bound(target: Any, arguments: Arguments | None, *, is_method: bool) -> set[str] | None:
    """Return the parameters that a call passes to a record or a method, or None if unknown."""
    if arguments is None or not (type(target) is FunctionType or _is_annotation(target)):
        return None
    count, named = arguments
    count += (is_method and type(target) is FunctionType) - len(named)
    with suppress(Exception):  # a signature evaluates annotations
        return {*named, *(list(inspect.signature(target).parameters)[:count] if count else ())}
    return None

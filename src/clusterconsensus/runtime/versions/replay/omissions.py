"""Finds the defaults that a method's own code may use, as ``Order(name)`` uses that of a currency.

The log does not hold those values, so a replay computes them again. The search follows the names in
the bytecode of the application's functions. Only a direct call shows that a field is passed; any
other mention of a record may omit all. Code that gets a class without naming it, as in
``type(order)(name)``, may omit every field of every record.
"""

from __future__ import annotations

import dataclasses
import dis
import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any, get_args, get_origin

from clusterconsensus.machine.base import attributes_of
from clusterconsensus.machine.defaults.tables import Owner
from clusterconsensus.machine.fields import record_fields, record_types_in
from clusterconsensus.machine.protection.interception import unwrapped
from clusterconsensus.runtime.versions.replay.fingerprint import (
    LIBRARIES,
    MAX_OBJECTS,
    is_application_code,
    is_third_party,
    names_in,
    parts_of,
)

_LOADS = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_HOOKS = ("__init__", "__post_init__", "model_post_init", "__call__", "__missing__")
_ARITHMETIC = ("add", "sub", "mul", "truediv", "floordiv", "mod", "and", "or", "xor", "neg")
_OPERATORS = ("__getitem__", *(f"__{side}{op}__" for op in _ARITHMETIC for side in ("", "r", "i")))
_REFLECTION = frozenset(
    (
        *((name, False) for name in ("type", "globals", "eval", "import_module")),
        *((name, True) for name in ("__class__", "__subclasses__", "import_module")),
        # An instance of a model leads to its class through these methods.
        *((f"model_{name}", True) for name in ("validate", "validate_json", "construct")),
    )
)
"""The names that can lead to any class, and whether each is an attribute."""
_CLASS_NAMES = ("__name__", "__qualname__")
_DECODERS = ("pydantic.type_adapter.TypeAdapter", "msgspec.json.Decoder", "msgspec.msgpack.Decoder")

Arguments = tuple[int, tuple[str, ...]]
"""The number of a call's arguments, and the names of those that have one."""
Load = tuple[str, bool, Arguments | None]
"""A loaded name, whether it is an attribute, and the arguments if it is called."""
Use = tuple[Any, set[str] | None]
"""An object, and the parameters that are passed if it is called directly."""


def omissions(
    roots: Iterable[Any], classes: Sequence[type], *, only_direct: bool = False
) -> dict[Owner, set[str]]:
    """Return the records and functions that some code uses, with the names that it always passes.

    Arguments:
        classes: The machine's class, and then the records that it declares.
        only_direct: Whether to leave out the uses that are not a direct call.
    """
    search = _Search(classes, only_direct=only_direct)
    roots = list(map(unwrapped, roots))
    while True:  # each class or module that is found may explain attributes in the earlier code
        known = len(search.holders)
        search.follow(roots)
        if len(search.holders) == known:
            return search.passed


class _Search:
    """The uses that have been found, and the places in which an attribute's name is looked up."""

    def __init__(self, classes: Sequence[type], *, only_direct: bool) -> None:
        self._only_direct = only_direct
        machine, *self._records = classes
        self.passed: dict[Owner, set[str]] = {}
        """Each record or function that the code uses, with the parameters that every use passes."""
        self.holders: dict[int, type | ModuleType] = {}
        """By id, the classes and modules in which the name of an attribute is looked up."""
        self._package = machine.__module__.partition(".")[0]
        self._pending: list[Any] = []
        fields = [field for kind in self._records for field in record_fields(kind) or ()]
        annotations = [*attributes_of(machine).annotations.items()]
        annotations += [(field.name, field.annotation) for field in fields]
        # The records that a ``defaultdict`` builds for a missing key, each with the field's name.
        self._on_demand = [
            (name, kind) for name, each in annotations for kind in _built_on_demand(each)
        ]
        for kind in classes:
            self._add_holder(kind)

    def follow(self, roots: list[Any]) -> None:
        """Visit all application code that the roots lead to, and record its uses in ``passed``."""
        self._pending = list(roots)
        seen: set[int] = set()
        for value in self._pending:  # the list grows
            kind = type(value)
            if id(value) in seen or len(seen) > MAX_OBJECTS:
                continue
            seen.add(id(value))
            if f"{kind.__module__}.{kind.__name__}" in _DECODERS:
                # A decoder can build any record, and omit any of its fields.
                self._note_all((each, None) for each in self._records)
            elif is_third_party(value, self._package):
                continue
            elif kind is FunctionType:
                self._note_all(self._uses(value) if is_application_code(value) else ())
            elif kind is ModuleType:
                self._add_holder(value)
            elif not issubclass(kind, type):
                # A container or an instance may hold functions and classes.
                self._note_all((unwrapped(part), None) for part in parts_of(value))
            elif is_application_code(value):
                self._add_holder(value)
                self._pending += _hooks_of(value)

    def _add_holder(self, holder: type | ModuleType) -> None:
        for each in holder.__mro__ if isinstance(holder, type) else [holder]:
            if is_application_code(each):
                self.holders[id(each)] = each

    def _note_all(self, uses: Iterable[Use]) -> None:
        """Record uses of functions and classes in ``passed``, and queue each object for a visit.

        Each use has the parameters that it passes, or None if it is no direct call and may omit
        all.
        """
        for value, names in uses:
            self._pending.append(value)
            if names is None and self._only_direct:
                continue
            if type(value) is FunctionType or issubclass(type(value), type):
                # Keep only the parameters that every use passes.
                self.passed[value] = self.passed.get(value, names or set()) & (names or set())
            # pydantic builds nested records from plain data, and so does a decoder.
            is_decoded = _is_annotation(value) and (
                names is None or hasattr(value, "__pydantic_fields__")
            )
            if is_decoded and not self._only_direct:
                nested = [kind for kind in record_types_in(value) if kind is not value]
                self.passed |= {kind: set() for kind in nested}

    def _uses(self, function: FunctionType) -> Iterator[Use]:
        """Yield each object that a function names, and the parameters that it passes.

        The parameters are None if the object is not called directly.
        """
        code, variables = function.__code__, dict(function.__globals__)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # an empty cell
                variables[name] = cell.cell_contents
        uses: dict[int, tuple[Any, list[set[str] | None]]] = {}
        for name, is_attribute, arguments in _loads(code):
            yield from self._unnamed_uses(name, is_attribute, variables)
            for target in self._members(name) if is_attribute else [variables.get(name)]:
                given = _bound(unwrapped(target), arguments, is_method=is_attribute)
                uses.setdefault(id(target), (unwrapped(target), []))[1].append(given)
        # A function that reads ``context.version`` is trusted to pass the old value in its branch
        # for older versions. So a parameter counts if any of its calls passes it.
        reads_version = {"context", "version"} <= {*names_in(code), *code.co_freevars}
        for target, calls in uses.values():
            direct = [each for each in calls if each is not None]
            if direct and reads_version:
                yield target, set.union(*direct)
            else:
                yield from ((target, each) for each in calls)

    def _members(self, name: str) -> Iterator[Any]:
        """Yield everything that an attribute's name may refer to."""
        # Reading a ``defaultdict`` of that name may build a record.
        yield from (kind for field, kind in self._on_demand if field == name)
        for holder in self.holders.values():
            if name in vars(holder):
                yield (member := vars(holder)[name])
                if type(member) is classmethod:  # it can call its class
                    yield from (each for each in self._records if holder in each.__mro__)

    def _unnamed_uses(
        self, name: str, is_attribute: bool, variables: Mapping[str, Any]
    ) -> list[Use]:
        """Return the records that code may build through a name such as ``type`` or ``replace``.

        Each comes with the fields that are then passed, or None if any may be omitted.
        """
        if (name, is_attribute) in _REFLECTION:
            return [(each, None) for each in self._records]
        if name == "replace" if is_attribute else variables.get(name) is dataclasses.replace:
            return [  # a copy gets the default of each field that is no parameter
                (each, {field.name for field in dataclasses.fields(each) if field.init})
                for each in self._records
                if dataclasses.is_dataclass(each)
                and not all(field.init for field in dataclasses.fields(each))
            ]
        return []


def _hooks_of(kind: type) -> list[Any]:
    """Return the functions that run when an instance is built or used, without being named."""
    hooks = [unwrapped(getattr(kind, name, None)) for name in _HOOKS]
    if (decorators := getattr(kind, "__pydantic_decorators__", None)) is not None:
        validators = [*decorators.model_validators.values(), *decorators.field_validators.values()]
        hooks += [getattr(each.func, "__func__", each.func) for each in validators]
    return hooks


def _built_on_demand(annotation: Any) -> Iterator[type]:
    """Yield the records that a ``defaultdict`` in an annotation builds for a missing key."""
    if get_origin(annotation) is defaultdict:
        yield from filter(record_fields, get_args(annotation)[1:])
    for argument in get_args(annotation):
        yield from _built_on_demand(argument)


def _is_annotation(value: Any) -> bool:
    kind = type(value)  # isinstance would evaluate lazy proxies
    is_alias = kind.__module__ in ("types", "typing") and get_origin(value) is not None
    return is_alias or (issubclass(kind, type) and record_fields(value) is not None)


@lru_cache(maxsize=4096)
def _loads(code: CodeType) -> tuple[Load, ...]:
    """Return the names that some code loads, including the code that is nested in it.

    Each comes with whether it is an attribute, and with its arguments if it is called. An import
    counts as ``import_module``, and an operator as all the special methods of operators.
    """
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    found: list[Load] = []
    for index, step in enumerate(steps):
        if step.opname in _LOADS and not _is_only_inspected(steps, index):
            is_attribute = step.opname not in ("LOAD_GLOBAL", "LOAD_DEREF")
            found.append((step.argval, is_attribute, _arguments(code, steps, index)))
        elif step.opname == "IMPORT_NAME" and step.argval.partition(".")[0] not in LIBRARIES:
            found.append(("import_module", False, None))
        elif step.opname.startswith(("BINARY_", "UNARY_")):
            found += [(name, True, None) for name in _OPERATORS]
    for constant in code.co_consts:
        found += _loads(constant) if isinstance(constant, CodeType) else ()
    return tuple(dict.fromkeys(found))


def _is_only_inspected(steps: list[dis.Instruction], index: int) -> bool:
    """Return whether the name that ``steps[index]`` loads is used in a way that builds nothing."""
    following = [each for each in steps[index + 1 : index + 4] if each.opname != "PRECALL"]
    match [each.opname for each in following[:2]]:
        case ["LOAD_CONST", "MATCH_CLASS"]:  # as in ``case Order():``
            return True
        case ["CALL", *_] if following[0].arg == 2:  # perhaps ``isinstance(value, Order)``
            callee = _start(following[0])
            return any(each.argval == "isinstance" and _start(each) == callee for each in steps)
    # That leaves ``type(value) is Order``, ``type(value).__name__`` and the like. The steps of one
    # such expression all begin at the same position in the source.
    if steps[index].argval not in ("type", "__class__"):
        return False
    rest = [each for each in steps[index + 1 :] if _start(each) == _start(steps[index])]
    return any(each.opname == "IS_OP" or each.argval in _CLASS_NAMES for each in rest)


def _arguments(code: CodeType, steps: list[dis.Instruction], index: int) -> Arguments | None:
    """Return how the name that ``steps[index]`` loads is called; None if not directly.

    The result is the number of arguments, and the names of the keyword arguments. The call is found
    by its position in the source, which begins with that of the name.
    """
    start = _start(steps[index])
    for at in range(index + 1, len(steps)):
        step = steps[at]
        if None in start or _start(step) != start or step.opname in ("PUSH_NULL", "PRECALL"):
            continue
        if step.opname in ("CALL", "CALL_KW"):
            # The step before the call refers to the keywords. Python 3.11 has a PRECALL between.
            before = steps[at - 2] if steps[at - 1].opname == "PRECALL" else steps[at - 1]
            has_names = step.opname == "CALL_KW" or before.opname == "KW_NAMES"
            return step.arg or 0, code.co_consts[before.arg or 0] if has_names else ()
        if step.opname not in ("KW_NAMES", "LOAD_CONST"):
            break  # the name is used in another way
    return None


def _start(step: dis.Instruction) -> tuple[int | None, int | None]:
    return (step.positions.lineno, step.positions.col_offset) if step.positions else (None, None)


def _bound(target: Any, arguments: Arguments | None, *, is_method: bool) -> set[str] | None:
    """Return the names of the parameters that a call passes to a record or a function.

    Returns None if that is unknown.
    """
    if arguments is None or not (type(target) is FunctionType or _is_annotation(target)):
        return None
    count, named = arguments
    # Count only the positional arguments, including a method's ``self``.
    count += (is_method and type(target) is FunctionType) - len(named)
    with suppress(Exception):  # a signature evaluates annotations
        return {*named, *(list(inspect.signature(target).parameters)[:count] if count else ())}
    return None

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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import chain
from types import CodeType, FunctionType, ModuleType
from typing import Annotated, Any, NamedTuple, get_args, get_origin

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
Use = tuple[Any, set[str] | None]
"""An object, and the parameters that are passed if it is called directly."""
Attribute = tuple[type | ModuleType, Any]
"""A class or module, and the value of one of its attributes."""


class _Load(NamedTuple):
    """A name that some code loads."""

    name: str
    is_attribute: bool
    arguments: Arguments | None = None
    """None unless the name is called."""
    receiver: str = ""
    """The global or attribute that precedes a called attribute, as ``Base`` in ``Base.total()``."""


class Scope:
    """A machine's class and its records, indexed once for all searches of their code."""

    def __init__(self, machine: type, records: Sequence[type] = ()) -> None:
        self.records = records
        """The record types, such as dataclasses, that the class's annotations name."""
        self.package = machine.__module__.partition(".")[0]
        """The application's top-level package, to tell its code from third-party code."""
        fields = [field for kind in records for field in record_fields(kind) or ()]
        annotations = [*attributes_of(machine).annotations.items()]
        annotations += [(field.name, field.annotation) for field in fields]
        self.defaultdict_records = [
            (name, kind)
            for name, annotation in annotations
            for kind in _built_on_demand(annotation)
        ]
        """The name of each ``defaultdict`` field, with the record for its missing keys."""
        bases = {id(base): base for kind in (machine, *records) for base in kind.__mro__}
        self.class_ids = frozenset(bases)
        """The machine's class, the records, and all their bases."""
        self.attributes_by_name: dict[str, list[Attribute]] = {}
        """The attributes of those classes that are application code."""
        for base in filter(is_application_code, bases.values()):
            for name, member in list(vars(base).items()):
                self.attributes_by_name.setdefault(name, []).append((base, member))


def omissions(
    roots: Iterable[Any], scope: Scope, *, only_direct: bool = False
) -> dict[Owner, set[str]]:
    """Return the records and functions that some code uses, with the names that it always passes.

    The code may omit every other field or parameter, and so may depend on its default.

    Arguments:
        roots: The functions at which the search of the bytecode starts.
        scope: The classes in which that code may look up an attribute.
        only_direct: Whether to leave out the uses that are not a direct call.
    """
    search = _Search(scope, only_direct=only_direct)
    search.follow(map(unwrapped, roots))
    return search.passed


def omissions_of_factory(factory: Any, scope: Scope, *, only_direct: bool) -> dict[Owner, set[str]]:
    """Return the ``omissions`` of a call of a field's default factory, which may be None."""
    if not callable(factory):
        return {}
    call = partial(factory)  # takes over the function and the arguments of another ``partial``
    called = _without_type_arguments(call.func)  # ``list[Line]`` builds no ``Line``
    if called in (list, dict, set):  # these are common, and use no default
        return {}
    roots = [partial(called, *call.args, **call.keywords)]
    passed = omissions(roots, scope, only_direct=only_direct)
    # The search takes a function in a ``partial`` for a mere mention, but this one is called.
    arguments = len(call.args) + len(call.keywords), tuple(call.keywords)
    if (names := _passed_names(called, arguments, is_method=False)) is not None:
        passed[called] = passed.get(called, names) & names
    return passed


def _without_type_arguments(target: Callable[..., object]) -> Callable[..., object]:
    """Return the class that an alias such as ``Box[int]`` builds, or any other object unchanged."""
    if get_origin(target) is Annotated:
        target = get_args(target)[0]
    return get_origin(target) or target


class _Search:
    """The uses that have been found, and the places in which an attribute's name is looked up."""

    def __init__(self, scope: Scope, *, only_direct: bool) -> None:
        """Prepare to search a machine's bytecode for calls that rely on default values.

        Normally any mention of a record or function counts as a use that may omit every parameter.
        With ``only_direct``, only a direct call counts, which gives fewer false alarms.
        """
        self._only_direct = only_direct
        self._scope = scope
        self._records = scope.records
        self.passed: dict[Owner, set[str]] = {}
        """Each record or function that the code uses, with the parameters that every use passes."""
        self._namespace_ids: set[int] = set()
        """The classes and modules in which an attribute is looked up, besides the scope's."""
        self._attributes_by_name: defaultdict[str, list[Attribute]] = defaultdict(list)
        """The attributes of those classes and modules."""
        self._functions_by_attribute: defaultdict[str, list[FunctionType]] = defaultdict(list)
        """For each name, the functions to search again if another class or module defines it."""
        self._visited_ids: set[int] = set()
        """The objects that need no further visit."""
        self._pending: list[Any] = []
        """The objects that the search has reached, in the order of their visits."""

    def follow(self, roots: Iterable[Any]) -> None:
        """Visit all application code that the roots lead to, and record which arguments it passes.

        A *use* is a pair of an object and the names of the parameters that a call passes to it. The
        names are None if they are unknown, so that any parameter may be omitted.
        """
        self._pending = list(roots)
        visited_ids = self._visited_ids
        for value in self._pending:  # ``_record_uses`` appends each used object to this list
            kind = type(value)
            if id(value) in visited_ids or len(visited_ids) > MAX_OBJECTS:
                continue
            visited_ids.add(id(value))
            if f"{kind.__module__}.{kind.__name__}" in _DECODERS:
                # A decoder can build any record, from data whose fields are unknown.
                self._record_uses((each, None) for each in self._records)
            elif is_third_party(value, self._scope.package):
                continue
            elif kind is FunctionType:
                self._record_uses(self._uses(value) if is_application_code(value) else ())
            elif kind is ModuleType:
                self._add_namespace(value)  # ``x.name`` may now refer to one of its members
            elif not issubclass(kind, type):
                # A container or an instance may hold functions and classes, with unknown calls.
                self._record_uses((unwrapped(part), None) for part in parts_of(value))
            elif is_application_code(value):
                self._add_namespace(value)
                # A class's hooks, such as ``__init__``, run although no code names them.
                self._pending += _hooks_of(value)

    def _add_namespace(self, holder: type | ModuleType) -> None:
        """Add a module, or a class and its bases, to the places where ``x.name`` is looked up.

        A function that was already searched, and uses one of the new names, may now reach more
        code. It is therefore queued for another visit.
        """
        for namespace in holder.__mro__ if isinstance(holder, type) else [holder]:
            is_known = (
                id(namespace) in self._scope.class_ids or id(namespace) in self._namespace_ids
            )
            if is_known or not is_application_code(namespace):
                continue
            self._namespace_ids.add(id(namespace))
            for name, member in list(vars(namespace).items()):
                self._attributes_by_name[name].append((namespace, member))
                for function in self._functions_by_attribute.pop(name, ()):
                    self._visited_ids.discard(id(function))
                    self._pending.append(function)

    def _record_uses(self, uses: Iterable[Use]) -> None:
        """Update ``passed``, the parameters that are always passed to each function or class.

        Each use is an object, which is queued for a visit, and the names of the parameters that the
        use passes. None in place of the names means that the object is mentioned but not called
        directly, so that any parameter may be omitted.
        """
        for value, passed_names in uses:
            self._pending.append(value)
            if passed_names is None and self._only_direct:
                continue  # this search ignores uses that only might omit a parameter
            if type(value) is FunctionType or issubclass(type(value), type):
                # Keep only the parameters that every use passes.
                passed_here = passed_names or set()
                self.passed[value] = self.passed.get(value, passed_here) & passed_here
            # A pydantic model builds its nested records from plain data, and so may a type that is
            # handed to other code, such as a decoder. Any field of those records may then be
            # omitted. That is no direct call of them, so a search for direct calls ignores it.
            may_build_nested_records = _is_record_or_generic(value) and (
                passed_names is None or hasattr(value, "__pydantic_fields__")
            )
            if may_build_nested_records and not self._only_direct:
                nested = [kind for kind in record_types_in(value) if kind is not value]
                self.passed |= {kind: set() for kind in nested}

    def _uses(self, function: FunctionType) -> Iterator[Use]:
        """Yield each object that a function's code names, and the parameters that it passes to it.

        The parameters are None if the object is not called directly.
        """
        code, variables = function.__code__, dict(function.__globals__)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            with suppress(ValueError):  # an empty cell
                variables[name] = cell.cell_contents
        # By the id of each object: the object, and the parameters that each of its uses passes.
        uses_by_id: dict[int, tuple[Any, list[set[str] | None]]] = {}
        for name, is_attribute, arguments, receiver in _loads(code):
            yield from self._indirect_uses(name, is_attribute, variables)
            if is_attribute:
                # Search this function again if a class or module with that attribute turns up.
                self._functions_by_attribute[name].append(function)
                targets = list(self._attribute_targets(name))
            else:
                targets = [(variables.get(name), False)]
            for target, is_in_class in targets:
                # Only a call through an instance passes ``self`` besides its arguments.
                is_method = is_in_class and not self._may_be_class(receiver, variables)
                passed_names = _passed_names(unwrapped(target), arguments, is_method=is_method)
                _, names_per_use = uses_by_id.setdefault(id(target), (unwrapped(target), []))
                names_per_use.append(passed_names)
        # Normally each use is yielded by itself. But a function that reads ``context.version`` has
        # branches for different versions, and is trusted to pass the old default explicitly where
        # it is needed. Its calls of one object are merged, so that a parameter counts as passed if
        # any of them passes it.
        reads_version = {"context", "version"} <= {*names_in(code), *code.co_freevars}
        for target, names_per_use in uses_by_id.values():
            direct_calls = [names for names in names_per_use if names is not None]
            if direct_calls and reads_version:
                yield target, set.union(*direct_calls)
            else:
                yield from ((target, names) for names in names_per_use)

    def _may_be_class(self, name: str, variables: Mapping[str, Any]) -> bool:
        """Return whether a name refers to a class, in ``variables`` or as an attribute."""
        values = [variables.get(name), *(target for target, _ in self._attribute_targets(name))]
        return any(issubclass(type(value), type) for value in values)

    def _attribute_targets(self, name: str) -> Iterator[tuple[Any, bool]]:
        """Yield every object that an attribute access such as ``x.name`` may refer to, or build.

        The type of ``x`` is unknown, so the name is looked up in all classes and modules found so
        far. Each object comes with whether it is a member of a class.
        """
        # Reading a missing key of a ``defaultdict`` with that name builds a record.
        yield from (
            (record_class, False)
            for field_name, record_class in self._scope.defaultdict_records
            if field_name == name
        )
        in_scope = self._scope.attributes_by_name.get(name, ())
        for namespace, member in chain(in_scope, self._attributes_by_name.get(name, ())):
            yield member, isinstance(namespace, type)
            # A class method can build any record that inherits it, by calling ``cls``.
            if type(member) is classmethod:
                yield from ((each, False) for each in self._records if namespace in each.__mro__)

    def _indirect_uses(
        self, name: str, is_attribute: bool, variables: Mapping[str, Any]
    ) -> list[Use]:
        """Return the records that code may build without naming them, given a name that it loads.

        Each record comes with the fields that are passed to it, or with None if any may be omitted.
        ``variables`` are the globals and closure variables of the code.
        """
        if (name, is_attribute) in _REFLECTION:  # ``type(order)(...)`` can build any record
            return [(record, None) for record in self._records]
        if is_attribute:
            may_be_replace = name == "replace"  # the ``x`` in ``x.replace`` may be ``dataclasses``
        else:
            may_be_replace = variables.get(name) is dataclasses.replace
        if may_be_replace:
            # ``dataclasses.replace`` copies every field except those with ``init=False``, which get
            # their defaults. So only a dataclass with such a field matters.
            return [
                (record, {field.name for field in dataclasses.fields(record) if field.init})
                for record in self._records
                if dataclasses.is_dataclass(record)
                and not all(field.init for field in dataclasses.fields(record))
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


def _is_record_or_generic(value: Any) -> bool:
    kind = type(value)  # isinstance would evaluate lazy proxies
    is_alias = kind.__module__ in ("types", "typing") and get_origin(value) is not None
    return is_alias or (issubclass(kind, type) and record_fields(value) is not None)


@lru_cache(maxsize=4096)
def _loads(code: CodeType) -> tuple[_Load, ...]:
    """Return the names that some code loads, including the code that is nested in it.

    Imports and operators reach other code without loading its name, so they are reported under
    substitute names.
    """
    instructions = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    loads: list[_Load] = []
    for index, instruction in enumerate(instructions):
        if instruction.opname in _LOADS and not _is_only_inspected(instructions, index):
            is_attribute = instruction.opname not in ("LOAD_GLOBAL", "LOAD_DEREF")
            arguments = _arguments(code, instructions, index)
            before = instructions[index - 1]
            has_receiver = is_attribute and arguments is not None and before.opname in _LOADS
            receiver = before.argval if has_receiver else ""
            loads.append(_Load(instruction.argval, is_attribute, arguments, receiver))
        elif (
            instruction.opname == "IMPORT_NAME"
            and instruction.argval.partition(".")[0] not in LIBRARIES
        ):
            # The search cannot follow a local import, so treat it as reflection, which may build
            # any record. ``LIBRARIES``, such as the standard library, hold no application code.
            loads.append(_Load("import_module", is_attribute=False))
        elif instruction.opname.startswith(("BINARY_", "UNARY_")):
            # Assume that an operator may call any operator method, such as ``__add__``.
            loads += [_Load(name, is_attribute=True) for name in _OPERATORS]
    for constant in code.co_consts:
        loads += _loads(constant) if isinstance(constant, CodeType) else ()
    return tuple(dict.fromkeys(loads))  # in order, without duplicates


def _is_only_inspected(instructions: list[dis.Instruction], index: int) -> bool:
    """Return whether the name that ``instructions[index]`` loads is used only to inspect a type.

    Such a use, as in ``isinstance`` or a class pattern, builds no record, and so needs no default.
    """
    # The next two instructions decide. Three are read, because Python 3.11 may add a PRECALL.
    following = [each for each in instructions[index + 1 : index + 4] if each.opname != "PRECALL"]
    match [each.opname for each in following[:2]]:
        case ["LOAD_CONST", "MATCH_CLASS"]:  # as in ``case Order():``
            return True
        case ["CALL", *_] if following[0].arg == 2:  # perhaps ``isinstance(value, Order)``
            # A call begins at the same position in the source as the name of its function.
            call_position = _source_position(following[0])
            return any(
                each.argval == "isinstance" and _source_position(each) == call_position
                for each in instructions
            )
    # That leaves ``type(value) is Order``, ``type(value).__name__`` and the like. The instructions
    # of one such expression all begin at the same position in the source.
    if instructions[index].argval not in ("type", "__class__"):
        return False
    same_expression = [
        each
        for each in instructions[index + 1 :]
        if _source_position(each) == _source_position(instructions[index])
    ]
    # The type is only inspected if it is compared with ``is``, or its name is read.
    return any(each.opname == "IS_OP" or each.argval in _CLASS_NAMES for each in same_expression)


def _arguments(code: CodeType, instructions: list[dis.Instruction], index: int) -> Arguments | None:
    """Return the argument count and the keywords of a call of the name at ``instructions[index]``.

    The result is None if the name is not called directly. The call is the later instruction that
    begins at the same position in the source as the name.
    """
    name_position = _source_position(instructions[index])
    for later in range(index + 1, len(instructions)):
        instruction = instructions[later]
        # Skip the instructions that evaluate the arguments, which begin elsewhere, and those that
        # only prepare the call. Without positions, no call can be found.
        if (
            None in name_position
            or _source_position(instruction) != name_position
            or instruction.opname in ("PUSH_NULL", "PRECALL")
        ):
            continue
        if instruction.opname in ("CALL", "CALL_KW"):
            # The previous instruction refers to the keywords. Python 3.11 has a PRECALL between.
            before = (
                instructions[later - 2]
                if instructions[later - 1].opname == "PRECALL"
                else instructions[later - 1]
            )
            has_keywords = instruction.opname == "CALL_KW" or before.opname == "KW_NAMES"
            argument_count = instruction.arg or 0
            keywords = code.co_consts[before.arg or 0] if has_keywords else ()
            return argument_count, keywords
        if instruction.opname not in ("KW_NAMES", "LOAD_CONST"):
            break  # the name is used in another way
    return None


def _source_position(step: dis.Instruction) -> tuple[int | None, int | None]:
    return (step.positions.lineno, step.positions.col_offset) if step.positions else (None, None)


def _passed_names(target: Any, arguments: Arguments | None, *, is_method: bool) -> set[str] | None:
    """Return the names of the parameters that a call passes to a record or a function.

    ``arguments`` has the call's number of arguments and its keywords, or is None if there is no
    direct call. Returns None if the names are unknown.
    """
    if arguments is None or not (type(target) is FunctionType or _is_record_or_generic(target)):
        return None
    argument_count, keywords = arguments
    positional_count = argument_count - len(keywords)
    if is_method and type(target) is FunctionType:
        positional_count += 1  # for ``self``
    if not positional_count:
        return set(keywords)
    with suppress(Exception):  # a signature evaluates annotations
        return {*keywords, *_positional_names(target)[:positional_count]}
    return None


@lru_cache(maxsize=4096)
def _positional_names(target: Owner) -> tuple[str, ...]:
    """Return the names of the parameters that take one positional argument each."""
    return tuple(
        name
        for name, parameter in inspect.signature(target).parameters.items()
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
    )

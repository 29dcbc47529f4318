"""Keeps alive what a call could get from a variable outside the state, such as a cache.

Reference counts miss a reference that begins and ends between two counts: a query caches a row,
and a call changes the row and removes it from the cache. So before each call, a reading takes a
reference of its own to each mutable object in the variables that the class's code can reach. If
such an object is part of the state, it remains exposed until the last count.
"""

import dis
import gc
import logging
import sys
from collections.abc import Collection, Container, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from operator import is_
from types import CodeType, FunctionType, LazyImportType, ModuleType
from typing import Any, NamedTuple

from clusterconsensus.codec.kinds import IMMUTABLE_CONTAINERS, SIMPLE, Shape, kind_of
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.fields import types_in
from clusterconsensus.machine.readings.watch import SpoiledError
from clusterconsensus.util.annotations import bare_signature, function_hints
from clusterconsensus.util.code_owners import (
    is_application_code,
    is_library,
    is_third_party,
    package_of,
)
from clusterconsensus.util.lazy_imports import loaded_names

MAX_VALUES = 10_000
"""The values in those variables. Checking them before a call takes about 0.3 ms."""
MAX_KEPT = 200_000
MAX_FUNCTIONS = 2_000
LARGE_CONSTANT = 100

_CODE = (FunctionType, ModuleType, type)
_TOO_MANY = "the variables that the class's code uses hold more than {:,} values, mostly in a {}"


class Names(NamedTuple):
    """The names that a function and its nested functions use."""

    variables: set[str]
    modules: set[str]
    """The names in its import statements."""
    all: set[str]


class OutsideObjects:
    """References to the objects that a machine's code can reach without ``self``.

    The search enters functions and their global variables, classes, and the data of any object.
    It does not enter the standard library's code, or the methods of other installed packages.

    Arguments:
        copied: The ids of the objects that need no reference, nor do their parts. It may grow.
    """

    def __init__(self, machine: object, copied: Container[int] = ()) -> None:
        self.kept: dict[int, Any] = {}
        """By id, all mutable objects that ``update`` has found."""
        self._machine_id = id(machine)
        self._package = package_of(type(machine))
        self._copied = copied
        self._entered: dict[int, Any] = {}
        """By id, the functions, classes and modules."""
        self._constants: dict[int, tuple[Any, bool]] = {}
        """By id, each large immutable container, and whether all its parts are immutable."""
        owner: type = type(machine)
        self._roots: list[Any] = [owner, *_annotated_classes(owner)]
        self._names: set[str] = set()
        """All names in the code. Only these attributes of a module count."""
        self._scopes: dict[int, tuple[Mapping[str, Any], set[str]]] = {}
        """By id, each module's variables, and the names of those that count."""
        self._classes: list[Mapping[str, Any]] = []
        self._views: list[Collection[Any]] = [self._roots]
        self._holders: list[Any] = []
        self._content: list[Any] = []
        """The content of the views and holders after the last search."""

    def update(self) -> None:
        """Search again, unless no variable has changed.

        Raises:
            SpoiledError: there are too many objects.
        """
        content = self._read_content()
        if len(content) != len(self._content) or not all(
            map(is_, content, self._content, strict=True)
        ):
            for _ in self.steps():
                pass

    def steps(self) -> Iterator[None]:
        """Search in short steps. A function takes long only when it is first met in the process."""
        while code := self._search_data():
            for each in code:
                self._enter(each)
                yield
        self._content = self._read_content()

    def release(self) -> Any:
        """Let go of the objects, and return what remains to be freed."""
        kept, self.kept, self._holders, self._content = self.kept, {}, [], []
        return kept

    def _read_content(self) -> list[Any]:
        return [*chain.from_iterable(self._views), *gc.get_referents(*self._holders)]

    def _search_data(self) -> Collection[Any]:
        """Keep the mutable objects, and return the code among them that is not entered yet."""
        code: dict[int, Any] = {}
        holders: dict[int, Any] = {}
        layer, count = self._variables(), 0
        while layer:
            found = []
            for each in layer:
                cls, key = type(each), id(each)
                if cls in SIMPLE or key in self._entered or key in holders or key in self._copied:
                    continue
                if issubclass(cls, _CODE):
                    code[key] = each
                elif key != self._machine_id and self._may_lead_to_state(each):
                    holders[key] = each
                    found.append(each)
                    if cls not in IMMUTABLE_CONTAINERS:
                        self.kept[key] = each
            layer = gc.get_referents(*found)
            if (count := count + len(layer)) > MAX_VALUES or len(self.kept) > MAX_KEPT:
                largest = max(holders.values(), key=lambda each: len(gc.get_referents(each)))
                limit = MAX_VALUES if count > MAX_VALUES else MAX_KEPT
                raise SpoiledError(_TOO_MANY.format(limit, type(largest).__qualname__))
        self._holders = [
            each for each in holders.values() if type(each) not in IMMUTABLE_CONTAINERS
        ]
        return code.values()

    def _may_lead_to_state(self, value: Any) -> bool:
        cls: Any = type(value)
        if cls not in IMMUTABLE_CONTAINERS:
            return _may_hold_parts(cls)
        if len(value) > LARGE_CONSTANT and id(value) not in self._constants:
            self._constants[id(value)] = (value, _has_only_scalars(value))
        return not self._constants.get(id(value), (value, False))[1]

    def _variables(self) -> list[Any]:
        """Return the present values of the variables that the entered code names."""
        values = [*self._roots]
        for scope, names in self._scopes.values():
            values += loaded_names({name: scope[name] for name in scope.keys() & names}).values()
        for members in self._classes:  # special names hold the large schemas of libraries
            values += [
                member
                for name, member in [*members.items()]
                if not name[:1] == name[-1:] == "_"
                or type(member) is FunctionType
                or name in self._names
            ]
        return values

    def _enter(self, code: Any) -> None:
        self._entered[id(code)] = code
        if len(self._entered) > MAX_FUNCTIONS:
            raise SpoiledError(f"the class's code reaches more than {MAX_FUNCTIONS:,} functions")
        if type(code) is FunctionType:
            self._enter_function(code)
        elif not is_application_code(code):
            return
        elif issubclass(type(code), ModuleType):
            self._watch(vars(code), self._names)
        else:
            self._roots += (*code.__bases__, type(code))
            self._classes.append(vars(code))
            self._views.append(vars(code).values())
            if is_third_party(code, self._package):  # its methods would lead to the whole package
                methods = (each for each in vars(code).values() if hasattr(type(each), "__get__"))
                self._entered.update((id(each), each) for each in methods)

    def _enter_function(self, function: Any) -> None:
        # A library's decorator keeps its cache in a cell.
        cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
        self._roots += [cell for name, cell in cells if name != "__classdict__"]
        scope = function.__globals__
        if is_library(scope.get("__name__")):  # ``functools.wraps`` replaces ``__module__``
            return
        defaults = (function.__defaults__, function.__kwdefaults__)
        self._roots += [*filter(None, defaults), vars(function), function.__annotate__]
        names = _names_in(function.__code__)
        self._names |= names.all
        self._watch(scope, set(names.variables))
        for name in names.modules:
            self._roots += _loaded_modules(name, scope.get("__package__") or "")

    def _watch(self, scope: Mapping[str, Any], names: set[str]) -> None:
        if id(scope) in self._scopes:
            earlier = self._scopes[id(scope)][1]
            if earlier is self._names:
                return
            names |= earlier
        else:
            self._views.append(scope.values())
        self._scopes[id(scope)] = (scope, names)


@lru_cache(maxsize=1024)
def _may_hold_parts(cls: type) -> bool:
    """Return whether objects of a class may be, or refer to, mutable parts of a state."""
    is_ours = str(cls.__module__).partition(".")[0] == "clusterconsensus"
    is_scalar = kind_of(cls).shape is Shape.SCALAR
    return not (is_ours or is_scalar or issubclass(cls, (logging.Logger, LazyImportType)))


def _has_only_scalars(container: Any) -> bool:
    layer = [container]
    while layer := gc.get_referents(
        *(each for each in layer if type(each) in IMMUTABLE_CONTAINERS)
    ):
        if any(map(_may_hold_parts, set(map(type, layer)) - IMMUTABLE_CONTAINERS)):
            return False
    return True


@lru_cache(maxsize=2 * MAX_FUNCTIONS)
def _names_in(code: CodeType) -> Names:
    names = Names(set(), set(), set(code.co_names))
    for instruction in dis.get_instructions(code):
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"):
            names.variables.add(instruction.argval)
        elif instruction.opname in ("IMPORT_NAME", "IMPORT_FROM"):
            names.modules.add(instruction.argval)
    for inner in code.co_consts:
        if type(inner) is CodeType:
            for own, further in zip(names, _names_in(inner), strict=True):
                own |= further
    return names


@lru_cache(maxsize=1024)
def _annotated_classes(owner: type) -> list[type]:
    """Return the classes within the attributes and the arguments of a class. They have methods too.

    The code of an annotation that is text does not name them.
    """
    kinds: list[Any] = [*plan_of(owner).classes]
    for name in dir(owner):
        if not name.startswith("_") and type(method := getattr(owner, name, None)) is FunctionType:
            with suppress(Exception):  # no call can use a method with an invalid annotation
                hints = function_hints(method, [*bare_signature(method).parameters][1:])
                kinds += types_in(*hints.values(), with_bounds=True, is_complete=True)
    classes: list[Any] = [each for each in kinds if isinstance(each, type)]
    for model in filter(is_model, classes):  # the list grows
        with suppress(Exception):  # ``types_in`` may have seen a model before the classes it names
            model.model_rebuild(raise_errors=False)
            parts = [field.annotation for field in model.model_fields.values()]
            inner = types_in(*parts, with_bounds=True, is_complete=True)
            classes += {each for each in inner if isinstance(each, type)}.difference(classes)
    return classes


def _loaded_modules(name: str, package: str) -> list[Any]:
    """Return the modules that a name in an absolute or relative import may stand for."""
    parts = package.split(".")
    bases = [parts[:count] for count in range(len(parts) + 1)]
    paths = {".".join([*base, name]).strip(".") for base in bases} | {name.partition(".")[0]}
    return [sys.modules[path] for path in paths if path in sys.modules]

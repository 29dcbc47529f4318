"""Reads the signatures and annotations of the application's code.

Python evaluates an annotation at its first use. Until then a name may be undefined, as a class
further down is. By then a method such as ``set`` may hide the type of that name.
"""

import builtins
import inspect
import sys
from annotationlib import Format, call_annotate_function, get_annotations
from collections.abc import Callable, Container, Mapping
from functools import cached_property, lru_cache
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, get_type_hints

from clusterconsensus.util.lazy_imports import loaded_names

_METHODS = (FunctionType, classmethod, staticmethod, property, cached_property)


def signature_of(function: Callable[..., object], **options: Any) -> inspect.Signature:
    """Return a signature, even if its annotations use names that are undefined."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF, **options)


def bare_signature(
    function: Callable[..., object], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Return a function's signature without evaluating an annotation, which may run an import."""
    inner = function.__func__ if isinstance(function, MethodType) else function
    if follow_wrapped:
        inner = inspect.unwrap(inner, stop=lambda each: hasattr(each, "__signature__"))
    if type(inner) is not FunctionType or hasattr(inner, "__signature__"):
        return signature_of(function, follow_wrapped=follow_wrapped)
    copy = _copy_of(inner, inner.__closure__)
    is_bound = isinstance(function, MethodType)
    return inspect.signature(MethodType(copy, object()) if is_bound else copy)


def function_hints(
    function: Callable[..., object], names: Container[str], *, include_extras: bool = False
) -> dict[str, Any]:
    """Return the types of the named parameters, or of "return". Other annotations may be invalid.

    Raises:
        NameError: one of these annotations uses an undefined name.
    """
    annotations = _own_annotations(function, Format.FORWARDREF)
    holder = SimpleNamespace(
        __annotations__={name: each for name, each in annotations.items() if name in names},
        __type_params__=getattr(function, "__type_params__", ()),
    )
    module = getattr(inspect.unwrap(function), "__globals__", {})
    return get_type_hints(holder, module, include_extras=include_extras)


def class_hints(kind: type, *, include_extras: bool = False) -> dict[str, Any]:
    """Return the result of ``typing.get_type_hints``, where no method hides a type.

    Raises:
        NameError: an annotation uses an undefined name.
    """
    hints: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if annotations := _own_annotations(base, Format.VALUE):
            body = {"__annotations__": annotations, "__type_params__": base.__type_params__}
            module = getattr(sys.modules.get(base.__module__), "__dict__", {})
            # As in ``typing``, a quoted annotation prefers the names of the module.
            names = _without_hiding_methods(vars(base), module)
            hints |= get_type_hints(type(base.__name__, (), body), names, module, include_extras)
    return hints


def attribute_names(kind: type) -> list[str]:
    """Return the names that the bodies of a class and its bases annotate. Runs no lazy import."""
    return list({name: None for base in kind.__mro__ for name in _loaded_annotations(base)})


@lru_cache(maxsize=1024)
def attribute_hint(kind: type, name: str, *, may_import: bool, include_extras: bool = False) -> Any:
    """Return the type of one attribute of a class. Other annotations may be invalid.

    Arguments:
        may_import: Whether to run a lazy import. If not, a pending one counts as undefined.

    Raises:
        KeyError: no class body annotates the attribute.
        NameError: the annotation uses an undefined name.
    """
    for base in kind.__mro__:
        if name in (annotations := _loaded_annotations(base)):
            if may_import:
                annotations = _own_annotations(base, Format.FORWARDREF)
            module = getattr(sys.modules.get(base.__module__), "__dict__", {})
            holder = SimpleNamespace(__annotations__={name: annotations[name]})
            names = module if may_import else loaded_names(module)
            return get_type_hints(holder, names, {**vars(base), **names}, include_extras)[name]
    raise KeyError(name)


def _loaded_annotations(kind: type) -> dict[str, Any]:
    """Return the annotations of one class body, with a ``ForwardRef`` for what is not loaded."""
    annotate = getattr(kind, "__annotate__", None)
    if type(annotate) is not FunctionType:
        return get_annotations(kind, format=Format.FORWARDREF)
    names = loaded_names(annotate.__globals__)
    copy: Any = FunctionType(
        annotate.__code__, names, None, annotate.__defaults__, annotate.__closure__
    )
    return call_annotate_function(copy, Format.FORWARDREF)


def _own_annotations(owner: Any, format: Format) -> dict[str, Any]:
    """Return the annotations of a function or of one class body, where no method hides a type."""
    annotate = getattr(owner, "__annotate__", None)
    if type(annotate) is FunctionType:
        cells = dict(zip(annotate.__code__.co_freevars, annotate.__closure__ or (), strict=True))
        if body := cells.get("__classdict__"):  # the names of the enclosing class
            names = _without_hiding_methods(body.cell_contents, annotate.__globals__)
            if not (body.cell_contents.keys() - names).isdisjoint(annotate.__code__.co_names):
                cells["__classdict__"] = CellType(names)
                copy: Any = _copy_of(annotate, tuple(cells.values()))
                return call_annotate_function(copy, format, owner=owner)
    return get_annotations(owner, format=format)


def _without_hiding_methods(body: Mapping[str, Any], module: Mapping[str, Any]) -> dict[str, Any]:
    """Return the names of a class, except methods that are named like a global or built-in type."""

    def may_be_type(name: str) -> bool:
        if name in module:
            return type(module[name]) is not FunctionType
        return isinstance(getattr(builtins, name, None), type)

    return {
        name: value
        for name, value in body.items()
        if not (type(value) in _METHODS and may_be_type(name))
    }


def _copy_of(function: FunctionType, closure: tuple[CellType, ...] | None) -> FunctionType:
    """Return a copy of a function, without its annotations."""
    return FunctionType(
        function.__code__,
        function.__globals__,
        argdefs=function.__defaults__,
        closure=closure,
        kwdefaults=function.__kwdefaults__,
    )

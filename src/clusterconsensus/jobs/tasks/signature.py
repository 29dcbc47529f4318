"""Converts the arguments and the result of a task to JSON and back, by their annotations.

Arguments are stored by name where possible, and defaults are not stored. A worker of another
version can thus run a call whenever its own signature accepts it. A decorator can distinguish names
from positions, so the record also counts the arguments that the caller passed by position.
"""

import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from inspect import Parameter
from typing import Any, Optional

from msgspec import Raw

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.codec.unset import Unset, restore_unset, unset_within
from clusterconsensus.jobs.functions import Function, annotation_of, name_of, wrappers_accept
from clusterconsensus.jobs.tasks.conversion import Conversion, ResultConversion
from clusterconsensus.jobs.tasks.records import MAX_JSON_BYTES, MAX_UNSET_BYTES, checked_json
from clusterconsensus.store.task_record import Record
from clusterconsensus.util.annotations import signature_of

Arguments = tuple[list[Any], dict[str, Any]]


class Signature:
    """The parameters and the result of one function."""

    def __init__(self, function: Function, name: str, *, keeps_result: bool) -> None:
        self._name = name
        self._function = function
        self._signature = signature_of(function)
        self._conversions = {
            parameter.name: _conversion(function, parameter, name)
            for parameter in self._signature.parameters.values()
        }
        annotation = self._signature.return_annotation if keeps_result else Parameter.empty
        # ``_type_of`` resolves the annotations of parameters, so the result is wrapped in one.
        returned = Parameter("result", Parameter.KEYWORD_ONLY, annotation=annotation)
        self.result = ResultConversion(f"the result of task {name!r}", _type_of(function, returned))
        """The conversion of the function's return value."""

    def dump(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> tuple[list[Any], dict[str, Any], Unset]:
        """Return a call as it is stored: unnamed and named arguments, and their unset fields.

        A positional argument is stored under its parameter's name, unless that parameter is
        positional-only or the call has values for ``*args``.
        """
        bound = self._bind(args, kwargs)
        given = bound.arguments
        bound.arguments = self._converted(given, Conversion.convert)
        names = list(bound.arguments)
        kinds = [self._signature.parameters[name].kind for name in names]
        unnamed = list(bound.args)
        named = bound.kwargs
        if Parameter.VAR_POSITIONAL not in kinds:
            count = kinds.count(Parameter.POSITIONAL_ONLY)
            named.update(zip(names[count:], unnamed[count:], strict=False))
            del unnamed[count:]
        # The names of the positional arguments come first, and then the keywords as written.
        order = [key for key in named if key not in kwargs] + list(kwargs)
        named = {key: named[key] for key in order}
        if len(json.dumps([unnamed, named])) > MAX_JSON_BYTES:
            for name, data in bound.arguments.items():  # blame a single argument, if possible
                checked_json(self._conversions[name].what, data)
            checked_json(f"the arguments {names} of task {self._name!r}", [unnamed, named])
        is_simple = SIMPLE.issuperset(map(type, given.values()))
        return unnamed, named, [] if is_simple else unset_within(given, MAX_UNSET_BYTES)

    def dropped_keys(self, args: list[Any], kwargs: dict[str, Any]) -> list[object] | None:
        """Return the keys in stored arguments for which their records have no field.

        The result is None if no parameter takes a record.
        """
        if not self._takes_records:
            return None
        is_by_name = not args and kwargs.keys() <= self._keywords  # so it needs no binding
        arguments = (kwargs if is_by_name else self._bind(args, kwargs).arguments).items()
        return [
            key for name, data in arguments for key in self._conversions[name].dropped_keys(data)
        ]

    def check_fields(self, record: Record) -> None:
        """Raise ``TypeError`` if a record in a stored call has a field that this version lacks."""
        if record.extra_keys is None:
            return
        dropped = self.dropped_keys(record.args, record.kwargs) or []
        if len(dropped) > record.extra_keys:
            names = ", ".join(map(repr, dict.fromkeys(dropped)))
            raise TypeError(
                f"an argument of task {self._name!r} has a field that this worker's class lacks: "
                f"{names:.200}"
            )

    @cached_property
    def _keywords(self) -> set[str]:
        kinds = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
        return {name for name, each in self._signature.parameters.items() if each.kind in kinds}

    @cached_property
    def _takes_records(self) -> bool:
        return any(each.has_records for each in self._conversions.values())

    def call_of(self, record: Record) -> Arguments:
        """Return the arguments of a stored call, by position or by name as the caller passed them.

        ``record.positional`` is the number of arguments that the caller passed by position. If the
        record lacks it, or a decorator accepts no names, as many as possible are positional.
        """
        bound = self._bind(record.args, record.kwargs)
        bound.arguments = self._converted(bound.arguments, Conversion.load)
        if record.unset:
            restore_unset(bound.arguments, record.unset)
        args = list(bound.args)
        kwargs = bound.kwargs
        if record.positional is None:
            return args, kwargs
        names = list(bound.arguments)[: len(args)]
        count = _positional_count(record, names)
        named = dict(zip(names[count:], args[count:], strict=False)) | kwargs
        as_written = (args[:count], {key: named[key] for key in record.kwargs if key in named})
        if wrappers_accept(self._function, *as_written):
            return as_written
        if wrappers_accept(self._function, args, kwargs):  # as a decorator with only ``*args`` does
            return args, kwargs
        return as_written

    def _bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> inspect.BoundArguments:
        """Bind a call to the parameters, or raise ``TypeError`` if it does not fit."""
        try:
            return self._signature.bind(*args, **kwargs)
        except TypeError as error:
            names = ", ".join(self._signature.parameters)
            raise TypeError(f"invalid call of task {self._name!r} ({names}): {error}") from None

    def _converted(
        self, arguments: Mapping[str, object], convert: Callable[[Conversion, object], object]
    ) -> Any:
        """Return bound arguments with ``convert`` applied to each."""
        return {name: convert(self._conversions[name], each) for name, each in arguments.items()}


def _positional_count(record: Record, names: list[str]) -> int:
    """Return how many arguments to pass by position, given the names of the first parameters.

    ``record.args`` are always positional. The caller's other positional arguments are the first
    items of ``record.kwargs``. The caller may have had another version of the function, so those
    count only as long as their names match this version's parameters.
    """
    count = len(record.args)
    for name, stored_name in zip(names[count : record.positional], record.kwargs, strict=False):
        if name != stored_name:
            break
        count += 1
    return count


def _conversion(function: Function, parameter: Parameter, task_name: str) -> Conversion:
    """Return the conversion of a parameter's arguments."""
    try:
        return Conversion(
            f"argument {parameter.name!r} of task {task_name!r}",
            _argument_type(function, parameter),
            is_plain=parameter.annotation is parameter.empty,
        )
    except TypeError as error:
        if parameter.default is parameter.empty:
            raise
        raise TypeError(f"{error}. If callers never pass it, annotate it as Any") from None


def _argument_type(function: Function, parameter: Parameter) -> Any:
    """Return the type of the value that a call binds to a parameter."""
    kind = _type_of(function, parameter)
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return tuple[kind, ...]  # type: ignore[valid-type]  # built at run time
    if parameter.kind is Parameter.VAR_KEYWORD:
        return dict[str, kind]  # type: ignore[valid-type]  # built at run time
    # msgspec does not support ``Raw`` in a union, even within ``Annotated``.
    is_raw = getattr(kind, "__origin__", kind) is Raw
    if parameter.default is None and not is_raw:  # as in ``name: str = None``
        return Optional[kind]  # noqa: UP045 - not every annotation supports ``|``
    return kind


def _type_of(function: Function, parameter: Parameter) -> Any:
    """Return the evaluated annotation of a parameter, or ``Any`` if it has none."""
    if parameter.annotation is parameter.empty:
        return Any
    try:
        return annotation_of(function, parameter, include_extras=True)
    except NameError as error:
        raise TypeError(
            f"the type of {parameter.name!r} in task {name_of(function)} was not found ({error}): "
            "define or import it before the task"
        ) from None

"""Converts the arguments and the result of a task to JSON and back, by their annotations.

Arguments are stored by name where possible, and defaults are not stored. A worker of another
version can thus run a call whenever its own signature accepts it. A decorator can distinguish names
from positions, so the record also counts the arguments that the caller passed by position.
"""

from __future__ import annotations

import contextlib
import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from typing import Any, Optional

from msgspec import Raw

from clusterconsensus.jobs.functions import Function, annotation_of, name_of, wrappers_accept
from clusterconsensus.jobs.tasks.conversion import ArgumentConversion, Conversion
from clusterconsensus.jobs.tasks.records import MAX_JSON_BYTES, checked_json
from clusterconsensus.store.running.job_checks import signature_of
from clusterconsensus.store.task_record import Record

Arguments = tuple[list[Any], dict[str, Any]]


class Signature:
    """The parameters and the result of one function."""

    def __init__(self, function: Function, name: str) -> None:
        self._name, self._signature = name, signature_of(function)
        self._function = function
        self._conversions = {}
        for each in self._signature.parameters.values():
            kind, what = _type_of(function, each), f"argument {each.name!r} of task {name!r}"
            if each.kind is Parameter.VAR_POSITIONAL:
                kind = tuple[kind, ...]  # type: ignore[valid-type]
            elif each.kind is Parameter.VAR_KEYWORD:
                kind = dict[str, kind]  # type: ignore[valid-type]
            elif each.default is None and getattr(kind, "__origin__", kind) is not Raw:
                # As in ``name: str = None``. ``Raw``, also if annotated, works in no union.
                with contextlib.suppress(TypeError):  # Python 3.11 needs hashable metadata
                    kind = Optional[kind]  # noqa: UP045 - not every annotation supports ``|``
            self._conversions[each.name] = ArgumentConversion(
                what, kind, is_plain=each.annotation is each.empty
            )
        annotation = self._signature.return_annotation
        returned = Parameter("result", Parameter.KEYWORD_ONLY, annotation=annotation)
        self.result = Conversion(f"the result of task {name!r}", _type_of(function, returned))

    def dump(self, args: Sequence[object], kwargs: Mapping[str, object]) -> Arguments:
        """Return the arguments of a call as they are stored."""
        bound = self._converted(args, kwargs, Conversion.convert)
        kinds = {name: self._signature.parameters[name].kind for name in bound.arguments}
        stored, named = list(bound.args), bound.kwargs
        if Parameter.VAR_POSITIONAL not in kinds.values():
            count = list(kinds.values()).count(Parameter.POSITIONAL_ONLY)
            named.update(zip(list(kinds)[count:], stored[count:], strict=False))
            del stored[count:]
        # The names of the positional arguments come first, and then the keywords as written.
        order = [key for key in named if key not in kwargs] + list(kwargs)
        named = {key: named[key] for key in order}
        if len(json.dumps([stored, named])) > MAX_JSON_BYTES:
            for name, data in bound.arguments.items():
                checked_json(self._conversions[name].what, data)
            checked_json(f"the arguments {list(kinds)} of task {self._name!r}", [stored, named])
        return stored, named

    def load(self, args: list[Any], kwargs: dict[str, Any]) -> inspect.BoundArguments:
        """Return the arguments of a stored call, or raise an error if they do not fit."""
        return self._converted(args, kwargs, Conversion.load)

    def call_of(self, record: Record) -> Arguments:
        """Like ``load``, but pass each argument by position or by name, as the caller did."""
        bound = self.load(record.args, record.kwargs)
        args, kwargs = list(bound.args), bound.kwargs
        if record.positional is None:
            return args, kwargs
        # If this version has other parameters, only those in their former positions remain there.
        names, count = list(bound.arguments)[: len(args)], len(record.args)
        for name, stored in zip(names[count : record.positional], record.kwargs, strict=False):
            if name != stored:
                break
            count += 1
        named = dict(zip(names[count:], args[count:], strict=False)) | kwargs
        written = args[:count], {key: named[key] for key in record.kwargs if key in named}
        if wrappers_accept(self._function, *written):
            return written
        return (args, kwargs) if wrappers_accept(self._function, args, kwargs) else written

    def _converted(
        self,
        args: Sequence[object],
        kwargs: Mapping[str, object],
        convert: Callable[[Conversion, object], object],
    ) -> inspect.BoundArguments:
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            names = ", ".join(self._signature.parameters)
            raise TypeError(f"invalid call of task {self._name!r} ({names}): {error}") from None
        for name, value in bound.arguments.items():
            bound.arguments[name] = convert(self._conversions[name], value)
        return bound


def _type_of(function: Function, parameter: Parameter) -> Any:
    if parameter.annotation is parameter.empty:
        return Any
    try:
        return annotation_of(function, parameter, include_extras=True)
    except NameError as error:
        raise TypeError(
            f"the type of {parameter.name!r} in task {name_of(function)} was not found ({error}): "
            "define or import it before the task"
        ) from None

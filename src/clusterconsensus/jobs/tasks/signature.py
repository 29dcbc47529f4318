"""Converts the arguments and the result of a task to JSON and back, by their annotations.

Arguments are stored by name where possible, and defaults are not stored. A worker of another
version can thus run a call whenever its own signature accepts it.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from typing import Any

from clusterconsensus.jobs.functions import Function, annotation_of, name_of
from clusterconsensus.jobs.tasks.records import MAX_JSON_BYTES, checked_json
from clusterconsensus.store.recipes.json_values import JsonValues
from clusterconsensus.store.running.job_checks import signature_of

Arguments = tuple[list[Any], dict[str, Any]]


def _refuse(value: object) -> None:
    raise TypeError(f"it has a {type(value).__name__}, so annotate the parameter with its type")


_check_plain = json.JSONEncoder(default=_refuse).encode


class Conversion:
    """The conversion of one value. ``what`` names it in errors.

    With ``is_plain``, it refuses a value that only an annotation could restore, such as a date.
    """

    def __init__(self, what: str, kind: Any, *, is_plain: bool = False) -> None:
        self.what, self._is_plain = what, is_plain
        try:
            self._values = JsonValues(kind, "a reader")
        except TypeError as error:
            raise TypeError(f"the annotation of {what} is not supported: {error}") from None

    def dump(self, value: object, limit: int = MAX_JSON_BYTES) -> Any:
        """Like ``convert``, but also check the size."""
        checked_json(self.what, data := self.convert(value), limit)
        return data

    def convert(self, value: object) -> Any:
        """Return a value in the types of JSON, after checking that it is read back unchanged."""
        try:
            if self._is_plain:
                _check_plain(value)
            return json.loads(self._values.encode(value).decode())
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"failed to store {self.what}: {error}") from None

    def load(self, data: object) -> Any:
        """Return the value of what ``dump`` has returned."""
        return self._values.decode(json.dumps(data))


class Signature:
    """The parameters and the result of one function."""

    def __init__(self, function: Function, name: str) -> None:
        self._name, self._signature = name, signature_of(function)
        self._conversions = {}
        for each in self._signature.parameters.values():
            kind, what = _type_of(function, each), f"argument {each.name!r} of task {name!r}"
            if each.kind is Parameter.VAR_POSITIONAL:
                kind = tuple[kind, ...]  # type: ignore[valid-type]
            elif each.kind is Parameter.VAR_KEYWORD:
                kind = dict[str, kind]  # type: ignore[valid-type]
            self._conversions[each.name] = Conversion(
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
        if len(json.dumps([stored, named])) > MAX_JSON_BYTES:
            for name, data in bound.arguments.items():
                checked_json(self._conversions[name].what, data)
            checked_json(f"the arguments {list(kinds)} of task {self._name!r}", [stored, named])
        return stored, named

    def load(self, args: list[Any], kwargs: dict[str, Any]) -> inspect.BoundArguments:
        """Return the arguments of a stored call, or raise an error if they do not fit."""
        return self._converted(args, kwargs, Conversion.load)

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

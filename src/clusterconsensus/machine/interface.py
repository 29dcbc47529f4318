"""The calls that a class accepts, in a form that another member can evaluate without its code."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from clusterconsensus.machine.base import Machine, methods_of
from clusterconsensus.machine.fields import encode_default
from clusterconsensus.machine.methods import Signature, check_order
from clusterconsensus.machine.shapes import Shape, check_shape, shapes_of

_KINDS = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.VAR_POSITIONAL,
    inspect.Parameter.KEYWORD_ONLY,
    inspect.Parameter.VAR_KEYWORD,
)


class MethodInterface(msgspec.Struct, frozen=True, array_like=True):
    """One method. Each parameter, including ``self``, has a name, a kind and an optional flag."""

    signature: Signature
    parameters: list[tuple[str, Annotated[int, msgspec.Meta(ge=0, le=4)], bool]]
    retired_fields: list[str]
    shapes: list[Shape]
    """The type of each parameter, followed by the types that these refer to."""

    def _bind(self, args: list[Any], named: dict[str, Any]) -> dict[str, Any]:
        parameters = [inspect.Parameter(name, _KINDS[kind]) for name, kind, _ in self.parameters]
        return inspect.Signature(parameters).bind_partial(None, *args, **named).arguments

    def type_error(self, args: list[Any], named: dict[str, Any]) -> str:
        """Return why the arguments of a call do not match the parameter types, or ""."""
        try:
            given = self._bind(args, named)
            for index, (name, _, _) in enumerate(self.parameters):
                if index and name in given:
                    check_shape(self.shapes, index, given[name], name)
        except (TypeError, LookupError, ValueError, RecursionError) as error:
            return str(error)
        return ""

    def check(self, written: Signature, args: list[Any], named: dict[str, Any]) -> None:
        """Check a call that was made for the signature ``written``. Value types are not checked.

        Raises:
            TypeError, ValueError: the method would not accept the call, or would lose part of it.
        """
        check_order(written, self.signature, len(args))
        given = self._bind(args, named)
        for name, _, is_optional in self.parameters:
            if not (is_optional or name in given or name in written.defaults):
                raise TypeError(f"it requires the argument {name!r}")
        for key, value in _items([args, *named.values()]):
            defaults = written.fields.get(key, [])
            is_unknown = len(defaults) > len(self.signature.fields.get(key, []))
            if (
                is_unknown
                and key not in self.retired_fields
                and encode_default(value) not in defaults
            ):
                raise TypeError(f"it has no field {key!r}")


Interface = dict[str, MethodInterface]


def interface_of(kind: type[Machine]) -> Interface:
    """Describe the methods of a class."""
    return {
        name: MethodInterface(
            method.signature,
            [
                (
                    each.name,
                    int(each.kind),
                    each.default is not each.empty
                    or each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD),
                )
                for each in inspect.signature(method.function).parameters.values()
            ],
            sorted(each.partition(".")[2] for each in kind._machine_retired),
            shapes_of(
                [
                    method.annotations.get(each, Any)
                    for each in inspect.signature(method.function).parameters
                ]
            ),
        )
        for name, method in methods_of(kind).items()
    }


def _items(data: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the items of all dicts in plain data."""
    if isinstance(data, dict):
        yield from data.items()
        data = list(data.values())
    if isinstance(data, list):
        for part in data:
            yield from _items(part)

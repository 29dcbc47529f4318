"""The calls that a class accepts, in a form that another member can evaluate without its code."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec

from clusterconsensus.machine.base import Machine, methods_of
from clusterconsensus.machine.fields import encode_default, layout_of, record_fields
from clusterconsensus.machine.methods import Signature, check_order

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
    required_fields: list[str]
    retired_fields: list[str]
    layout: int
    """A checksum of the parameter types."""

    def check(self, written: Signature, args: list[Any], named: dict[str, Any]) -> None:
        """Check a call that was made for the signature ``written``. Value types are not checked.

        Raises:
            TypeError, ValueError: the method would not accept the call, or would lose part of it.
        """
        check_order(written, self.signature, len(args))
        bound = inspect.Signature(
            [inspect.Parameter(name, _KINDS[kind]) for name, kind, _ in self.parameters]
        ).bind_partial(None, *args, **named)
        for name, _, is_optional in self.parameters:
            if not (is_optional or name in bound.arguments or name in written.defaults):
                raise TypeError(f"it requires the argument {name!r}")
        given = list(_items([args, *named.values()]))
        for key, value in given:
            defaults = written.fields.get(key, [])
            is_unknown = len(defaults) > len(self.signature.fields.get(key, []))
            if (
                is_unknown
                and key not in self.retired_fields
                and encode_default(value) not in defaults
            ):
                raise TypeError(f"it has no field {key!r}")
        for key in self.required_fields:
            if (
                given
                and key not in written.fields
                and written.positional == self.signature.positional
            ):
                raise TypeError(f"it requires the field {key!r}")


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
            [
                field.key
                for annotation in method.annotations.values()
                for field in record_fields(annotation) or ()
                if field.is_required
            ],
            sorted(each.partition(".")[2] for each in kind._machine_retired),
            layout_of(*method.annotations.values()),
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

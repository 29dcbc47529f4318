"""Finds the mistakes in a new ``Machine`` that do not prevent its start, but cause harm later."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, get_args, get_origin

from msgspec.inspect import CustomType, type_info

from clusterconsensus.codec.containers import COLLECTIONS
from clusterconsensus.codec.models import encode_field, is_text_type
from clusterconsensus.codec.nesting import SIMPLE
from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.fields import record_fields
from clusterconsensus.machine.snapshots.attributes import Attributes

_PLAIN = (*SIMPLE, *COLLECTIONS, list)
"""An abstract class such as ``Iterable`` is supported if one of these implements it."""


def hazards(attributes: Attributes, values: Mapping[str, Any]) -> Iterator[str]:
    """Yield warnings about the attributes of a state machine that has not started yet.

    An attribute gets one if a snapshot cannot hold its type, or if its value is not the default
    that the class declares. ``attributes`` describes the class, and ``values`` the instance.
    """
    for name, annotation in attributes.annotations.items():
        for kind in _unsupported(annotation):
            yield (
                f"{attributes.owner}.{name} cannot be saved once it holds a {kind.__qualname__}, "
                "and the log would then grow without limit: use a dataclass, a msgspec Struct or "
                "a pydantic model"
            )
        value = values[name]
        initial = attributes.initial[name]
        with suppress(TypeError, ValueError):  # an initial value that cannot be compared
            # Objects without ``__eq__`` always differ from their copies, so compare encodings too.
            if value != initial and encode_field(value) != encode_field(initial):
                yield (
                    f"{attributes.owner}.{name} does not start with the value that the class "
                    "declares. That data counts only if this member now creates the cluster, and "
                    "is replaced otherwise: pass it to a method with call instead"
                )


def _unsupported(annotation: Any) -> list[type]:
    """Return the classes in an annotation that a snapshot cannot decode.

    Pydantic models are not searched, because they decode their own fields.
    """
    found = []
    pending = [annotation]
    for current in pending:  # the list grows
        kind = get_origin(current) or current
        if is_model(kind):
            continue
        with suppress(TypeError, NameError):  # not a complete type, or a Protocol
            # msgspec calls each class that it does not know custom. Of those, this library handles
            # the ones saved as text, such as paths, and abstract classes of plain data.
            is_custom = isinstance(kind, type) and type_info(current) == CustomType(kind)
            if is_custom and not (
                is_text_type(kind) or any(issubclass(plain_type, kind) for plain_type in _PLAIN)
            ):
                found.append(kind)
        parts = [*get_args(current), *(field.annotation for field in record_fields(kind) or ())]
        # These attributes hold the target of a NewType, and of the type statement.
        parts += [getattr(kind, name, None) for name in ("__supertype__", "__value__")]
        pending += [part for part in parts if part not in pending]
    return list(dict.fromkeys(found))

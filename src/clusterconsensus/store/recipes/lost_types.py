"""Finds the types within a value that its reader would not get back from JSON.

A part of an annotation is *untyped* if it leaves the type open, as the values of ``dict`` are.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Reversible
from functools import cached_property
from typing import Any, get_origin

from msgspec import Raw
from msgspec.inspect import AnyType, CustomType, type_info

from clusterconsensus.codec.nesting import SETS, SIMPLE, parts_of
from clusterconsensus.codec.records import is_model, is_record, origin_of, values_of

ITERABLES = (Iterable, Reversible, Container)
"""Annotations whose members msgspec does not convert."""

_PLAIN = SIMPLE | {list, dict}

_KEEP_CONTENT = (str, int, float, dict, list, tuple, *SETS, Raw)
"""The classes whose instances arrive with the same content. That of ``Raw`` is JSON already."""


class LostTypes:
    """The check of the values of one annotation."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind

    @property
    def has_untyped_part(self) -> bool:
        """Whether some part of a value arrives as plain JSON."""
        return bool(self._open_classes)

    def find(self, sent: object, arrived: object) -> list[type]:
        """Return the types within a value that its decoded form lacks, unless the two are equal.

        Raises:
            TypeError: an untyped part would arrive as another value, as text for a ``Decimal``.
        """
        try:
            if sent == arrived:
                return []
        except Exception:  # equality is the application's code, and may follow a private cycle
            pass
        before = Counter(each for each in _types_in(sent) if each not in _PLAIN)
        if not before:
            return []
        after = Counter(_types_in(arrived))
        missing = before - after
        # A typed part may turn a subclass into its base, as with a date of freezegun.
        bases = [
            each for each in after - before if each not in (list, dict) and not is_record(each)
        ]
        if object not in self._open_classes:  # so each container has become the annotated one
            bases += (tuple, *SETS)
        if bytes in bases:
            bases += (bytearray, memoryview)
        lost = [each for each in missing if is_record(each) or not issubclass(each, tuple(bases))]
        changed = [each.__name__ for each in lost if not issubclass(each, _KEEP_CONTENT)]
        if changed and self.has_untyped_part:
            raise TypeError(
                f"its {changed[0]} would arrive as plain JSON: name the type in the annotation, as "
                f"in {changed[0]}, dict[str, {changed[0]}], a dataclass or a TypedDict, or convert "
                "the value to plain JSON yourself"
            )
        return lost

    @cached_property
    def _open_classes(self) -> set[object]:
        """``object`` if the annotation has an untyped part, and those ``ITERABLES`` that it has."""
        try:
            parts: list[Any] = [type_info(self._kind)]
        except TypeError:  # msgspec 0.19 decodes ``Literal["a", None]``, but cannot describe it
            return {object}
        classes: set[object] = set()
        seen: set[int] = set()  # a record can contain itself
        for part in parts:  # also visits those that it appends
            if isinstance(part, AnyType):
                classes.add(object)
            elif isinstance(part, CustomType):
                classes.add(get_origin(part.cls) or part.cls)
            elif id(part) not in seen:
                seen.add(id(part))
                parts += parts_of(part) or ()
        return classes & {object, *ITERABLES}


def _types_in(value: object) -> Iterator[type]:
    """Yield the type of a value, and that of each of its parts."""
    parts = [value]
    for part in parts:  # also visits those that it appends
        kind = type(part)
        yield kind if kind in _PLAIN else origin_of(kind)
        if kind in SIMPLE:
            continue
        if is_model(kind):
            parts += values_of(part).values()
        else:
            parts += parts_of(part) or ()

"""Refuses the records with which a replay would give other results than the calls had.

Only a member checks this, so that ``replay`` and ``history`` can still load an earlier class.
"""

from collections.abc import Iterator
from typing import Any

from clusterconsensus.codec.annotations import annotations_in, class_of, has_fields
from clusterconsensus.codec.kinds import kind_of
from clusterconsensus.codec.records import field_names, has_frozen_fields, is_attrs
from clusterconsensus.errors import SettingsError
from clusterconsensus.machine.atomic.plan import are_immutable, is_cache
from clusterconsensus.machine.base import Machine, attributes_of, dated_places
from clusterconsensus.machine.fields import record_types_in


def check_replayable(kind: type[Machine]) -> None:
    """Raise ``SettingsError`` if saved data depends on the time, or a call on earlier reads."""
    for place, fields in dated_places(kind).items():
        if "must be in the future" in fields:
            raise SettingsError(
                f"{place} could not be loaded once its date has passed, because {fields}: use a "
                "plain date or datetime, and compare it with self.context.time in the method. "
                "Saved data then opens without loss"
            )
    hints = attributes_of(kind).annotations.values()
    named = annotations_in(*hints, with_bounds=True)
    classes = {id(class_of(each)) for each in named}
    for annotation in named + [each for each in record_types_in(*hints) if id(each) not in classes]:
        record = class_of(annotation)
        name = next(_caches_of(record), "") if has_fields(record) else ""
        if name and not are_immutable(annotation, is_frozen=_keeps_its_fields):
            raise SettingsError(
                f"{record.__name__}.{name} has a cache, but the record can change, so a read "
                f"could alter what later calls of {kind.__name__} compute: use a plain @property "
                "or method, which changes no saved data"
            )


def _keeps_its_fields(kind: Any) -> bool:
    if has_fields(kind):
        return has_frozen_fields(kind)
    return isinstance(kind, type) and not kind_of(kind).is_mutable


def _caches_of(record: type) -> Iterator[str]:
    """Yield the names of the properties and methods of a record that remember their results."""
    for base in record.__mro__:
        members = vars(base)
        yield from (name for name, member in list(members.items()) if is_cache(member))
        # In a class with slots, attrs replaces a cached property by a slot and a ``__getattr__``.
        if is_attrs(base) and "__getattr__" in members:
            others = set(members.get("__slots__", ())).difference(field_names(base) or ())
            yield from sorted(name for name in others if not name.startswith(("__", "_attrs")))

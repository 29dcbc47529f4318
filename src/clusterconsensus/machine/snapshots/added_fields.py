"""Gives records that are older than one of their fields the value that they had got before."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from clusterconsensus.codec.canonical import force_setattr
from clusterconsensus.codec.records import has_hook, is_model
from clusterconsensus.machine.default_history import DefaultHistory, lost_default
from clusterconsensus.machine.fields import record_fields, types_in
from clusterconsensus.machine.saved_values import Adapt, SavedValue
from clusterconsensus.machine.snapshots.slots import Record
from clusterconsensus.machine.snapshots.writer import Writer


class AddedFields:
    """The fields that the writer of one call or attribute did not have yet."""

    def __init__(self, writer: Writer, history: DefaultHistory, *annotations: Any) -> None:
        self._writer = writer
        self._history = history
        self._annotations = annotations
        self._defaults: dict[tuple[type, str], SavedValue | None] = {}

    def earlier_default(self, record: Record, key: str) -> SavedValue | None:
        """Return the value of a missing field, if it was added with another default."""
        if (record.kind, key) not in self._defaults:
            default = None
            if self._is_added(record, key):
                default = self._history.earlier_default(record.kind, record.fields[key])
            self._defaults[record.kind, key] = default
        return self._defaults[record.kind, key]

    def _is_added(self, record: Record, key: str) -> bool:
        writer = self._writer
        if record.name in writer.records:
            return key not in writer.records[record.name]
        if writer.surplus(key) >= 0:
            return False
        if key not in writer.fields:
            return True
        # The writer names no records, and had this key in fewer of them: those that had it first.
        kinds = set(filter(self._may_be_known, types_in(*self._annotations)))
        others = [self._history.generation(kind, key) for kind in kinds - {record.kind}]
        own = self._history.generation(record.kind, key)
        self._history.has_guessed |= own in others and not self._history.is_complete(
            record.kind, key
        )
        return sum(0 < other < own for other in others) >= len(writer.fields[key])

    def _may_be_known(self, kind: object) -> bool:
        """Return whether a type is a record that the writer may have had."""
        fields = record_fields(kind) or ()
        required = {field.key for field in fields if field.is_required}
        return bool(fields) and required.issubset(self._writer.fields)


def arrive_exactly(record: Record, defaults: Mapping[str, SavedValue]) -> bool:
    """Return whether a record treats the plain data of some defaults like the defaults."""
    has_corrections = any(each.corrections or each.type_name for each in defaults.values())
    return not (has_corrections or is_model(record.kind))


def correct(made: Any, record: Record, defaults: Mapping[str, SavedValue], adapt: Adapt) -> None:
    """Turn the values that a record has got as plain data into the exact defaults.

    Raises:
        TypeError: a validator has changed a value, and might not have changed the default.
    """
    for key, saved in defaults.items():
        field = record.fields[key]
        if not has_hook(record.kind) or saved.resembles(getattr(made, field.name)):
            force_setattr(made, field.name, saved.load(field.annotation, adapt))
        elif saved.corrections or is_model(record.kind):
            raise lost_default(record.name, key)
        if is_model(record.kind):
            made.model_fields_set.discard(field.name)

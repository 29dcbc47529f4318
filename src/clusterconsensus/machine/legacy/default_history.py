"""The defaults that release 0.11.0 has given to data which is older than a field or parameter.

That release recorded them in the file ``defaults`` instead of taking a snapshot. The file is only
read, and stays in the directory for a rollback.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from clusterconsensus.codec.records import force_setattr, has_hook, is_model
from clusterconsensus.machine.defaults.saved_values import Adapt, SavedValue, save
from clusterconsensus.machine.defaults.tables import ATTRIBUTES, Owner, Place, Table
from clusterconsensus.machine.fields import Field, default_value
from clusterconsensus.machine.snapshots.slots import Record

_UNKNOWN = SavedValue(b"")


class FieldHistory(msgspec.Struct, array_like=True):
    """The defaults of one field or parameter on one member."""

    generation: int
    """Higher for a field that a later deploy has added."""
    is_complete: bool
    value: SavedValue | None
    """The latest default. It is None or has no data if it is unknown."""
    earlier: list[tuple[int, SavedValue]]
    """Each former default, after the last sequence that it was used for."""


@dataclass
class DefaultHistory:
    """The content of the file, for the fields and parameters of the running class."""

    fields: dict[Place, FieldHistory]
    applied_seq: Callable[[], int]
    is_latest: bool
    """Whether an earlier release was the last to run on the directory."""
    loss: str
    """Why the defaults are unknown, if the file is corrupt."""

    def is_superseded_by(self, saved: Table) -> bool:
        """Return whether the snapshot with a table has saved the values."""
        return ATTRIBUTES in saved and not self.is_latest

    def has(self, place: Place) -> bool:
        """Return whether the file decides on the value of a field."""
        return bool(self.loss or self._value(place).data)

    def _value(self, place: Place) -> SavedValue:
        history, seq = self.fields.get(place), self.applied_seq()
        if history is None:
            return _UNKNOWN
        return next(
            (each for last, each in history.earlier if seq < last), history.value or _UNKNOWN
        )

    def earlier_default(self, place: Place, owner: Owner, field: Field) -> SavedValue | None:
        """Return the value for a field that old data lacks, or None to use today's default.

        Release 0.11.0 filled in the field's default, and recorded it in a file under the key
        ``place``. The data must keep that value. ``owner`` is the field's record type or method.

        Raises:
            TypeError: the value is unknown, or does not fit the field.
        """
        if self.loss:  # the file with those defaults is corrupt
            raise TypeError(f"the value of {owner.__name__}.{field.key} is unknown: {self.loss}")
        earlier = self._value(place)
        # Try three cases in turn. Factories and validators may raise anything, which only rules out
        # that case.
        with suppress(Exception):
            if earlier == save(default_value(owner, field), field.annotation):
                return None  # the default has not changed
        with suppress(Exception):
            # The default has changed. The earlier value is usable if it still fits the annotation.
            earlier.load(field.annotation)  # raises if it does not
            return earlier
        with suppress(Exception):
            # It does not fit, but today's default may differ only by added or removed fields.
            if earlier.resembles(default_value(owner, field)):
                return None
        raise lost_default_error(owner.__name__, field.key)

    def count_older(self, name: str, others: list[str], key: str) -> int:
        """Return how many other records had a field before the record ``name`` got it."""
        own = self.fields.get((name, key))
        found = [self.fields[other, key] for other in others if (other, key) in self.fields]
        return sum(own is None or each.generation < own.generation for each in found)


def lost_default_error(owner: str, key: str) -> TypeError:
    """Return the error for old data that cannot get the default which it had before."""
    return TypeError(
        f"the default of the field {owner}.{key} has changed, and older data cannot keep the "
        "previous one: start the previous class, and take a snapshot"
    )


def survive_as_plain_data(record: Record, defaults: Mapping[str, SavedValue]) -> bool:
    """Return whether a record treats the plain data of some defaults like the defaults."""
    has_corrections = any(each.corrections or each.type_name for each in defaults.values())
    return not (has_corrections or is_model(record.kind))


def set_exact_defaults(
    built: Any, record: Record, defaults: Mapping[str, SavedValue], adapt: Adapt
) -> None:
    """Make the fields of the record ``built`` look as if they had got ``defaults`` by omission.

    The caller has passed those defaults explicitly, as plain data. That loses details such as a
    tuple or a time zone, and a pydantic model marks the fields as set. This undoes both effects.

    Raises:
        TypeError: a hook (a validator or ``__post_init__``) has changed one of the values, and the
            correct value is unknown.
    """
    for key, saved in defaults.items():
        field = record.fields[key]
        is_untouched = not has_hook(record.kind) or saved.resembles(getattr(built, field.name))
        is_inexact_as_plain_data = bool(saved.corrections)
        if is_untouched:  # no hook has changed the value, so put the exact default in its place
            force_setattr(built, field.name, saved.load(field.annotation, adapt))
        elif is_inexact_as_plain_data or is_model(record.kind):
            # A hook has changed the value, and might not have done the same for an omitted field:
            # it saw an inexact value, or it belongs to a pydantic model, which normally does not
            # validate defaults. Any other hook saw the exact default, so its result stays.
            raise lost_default_error(record.name, key)
        if is_model(record.kind):
            built.model_fields_set.discard(field.name)
